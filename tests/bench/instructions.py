"""Counts the instructions of a transaction with callgrind. Unlike times, they hardly depend on the load of the machine."""
import re
import subprocess
import time

from loads import MODES

TARGETS = ["earlier", "sample-file"]
LOADS = ["simple", "extended", "prepared", "tpcb"]
# With several clients, the result depends on how many events arrive together.
CLIENTS = 1
# Transactions per client of two runs. Their difference includes neither the start nor the logins.
RUNS = [300, 4300]


def count(servers, targets, name, mode, transactions):
    """Returns the instructions of the worker; None without the program."""
    launcher = ["valgrind", "-q", "--tool=callgrind", f"--callgrind-out-file={servers.directory}/callgrind.%p"]
    with targets.running(name, CLIENTS, servers.ports[:2], launcher) as (ports, _):
        if not ports:
            return None
        time.sleep(2)
        subprocess.run([f"{servers.bin}/pgbench", *servers.at(ports[0]), "-n", "-c", str(CLIENTS), "-t", str(transactions),
                        *MODES[mode], "bench"], check=True, capture_output=True)
    files = list(servers.directory.glob("callgrind.*"))
    # In a short run, the start of another process costs more than all work of the worker.
    workers = [text for file in files if "pgbalancer::session::" in (text := file.read_text())]
    totals = [int(total) for text in workers for total in re.findall(r"(?m)^totals: (\d+)", text)]
    for file in files:
        file.unlink()
    return max(totals)


def measure(servers, targets):
    """Returns the instructions per transaction for each load and target."""
    found = {mode: {} for mode in LOADS}
    # All reads go to the standby, so that no random choice changes the result. The same goes for auto_prepare, which
    # decides by measured times.
    targets.more = ["num_init_children = 1", "sessions_per_child = 10", "io_method = epoll", "backend_weight0 = 0",
                    "read_after_write = off", "auto_prepare = off"]
    for mode, cells in found.items():
        for name in TARGETS:
            short, long = (count(servers, targets, name, mode, transactions) for transactions in RUNS)
            if short:
                cells[name] = (long - short) / (RUNS[1] - RUNS[0]) / CLIENTS
    targets.more = []
    return found


def table(found):
    lines = [f"\n### instructions per transaction, {CLIENTS} client\n", "| load | pgbalancer | earlier | ratio |", "|---|---|---|---|"]
    for mode, cells in found.items():
        earlier, own = (cells.get(name) for name in TARGETS)
        lines.append(f"| {mode} | {own:.0f} | " + (f"{earlier:.0f} | {own / earlier:.3f} |" if earlier else "– | – |"))
    return "\n".join(lines)
