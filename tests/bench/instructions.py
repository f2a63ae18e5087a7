"""Counts the instructions of a transaction with callgrind. Unlike times, they hardly depend on the load of the machine."""
import collections
import csv
import pathlib
import re
import subprocess
import time

import pages
from loads import MODES

TARGETS = ["earlier", "sample-file"]
# With several clients, the result depends on how many events arrive together.
CLIENTS = 1
# Transactions per client of two runs. Their difference includes neither the start nor the logins, nor the first decision of
# auto_prepare.
RUNS = [300, 4300]

# auto_prepare decides by measured times, and callgrind slows the worker down by more than the planning of a simple read takes.
# This view takes so long to plan that the prepared form always wins. The worker sees only a short text.
VIEW = """CREATE OR REPLACE VIEW balances AS SELECT a.aid, a.abalance FROM pgbench_accounts a
    JOIN pgbench_branches b USING (bid)""" + "".join(f" JOIN pgbench_tellers t{n} ON t{n}.tid = a.bid" for n in range(4))
READ = ["-f", str(pathlib.Path(__file__).with_name("view_read.sql"))]

# Options of pgbench, and the share of the calls that auto_prepare must prepare. It runs the original text from time to time.
Load = collections.namedtuple("Load", "options share database", defaults=["bench"])
LOADS = {
    "simple": Load(READ, 0.99),
    "extended": Load([*READ, "-M", "extended"], 0.99),
    "prepared": Load(MODES["prepared"], 0),
    "tpcb": Load(MODES["tpcb"], 1 / 6),
    "page": Load(["-f", str(pages.SHOP / "page.sql")], 1, "page"),
}
SHARE_TOLERANCE = 0.01


def count(servers, targets, name, load, transactions):
    """Returns the instructions of the worker, its prepared calls and all its calls; None without the program."""
    launcher = ["valgrind", "-q", "--tool=callgrind", f"--callgrind-out-file={servers.directory}/callgrind.%p"]
    with targets.running(name, CLIENTS, servers.ports[:2], launcher) as (ports, _):
        if not ports:
            return None
        time.sleep(2)
        subprocess.run([f"{servers.bin}/pgbench", *servers.at(ports[0]), "-n", "-c", str(CLIENTS), "-t", str(transactions),
                        "-s", str(servers.scale), *load.options, load.database], check=True, capture_output=True)
        report = subprocess.run([*servers.psql(ports[0], "SHOW POOL_STATEMENTS", "bench"), "--csv", "-P", "tuples_only=off"],
                                check=True, capture_output=True, text=True)
    statements = list(csv.DictReader(report.stdout.splitlines()))
    files = list(servers.directory.glob("callgrind.*"))
    # In a short run, the start of another process costs more than all work of the worker.
    # Only its entry point identifies the worker: the compiler merges equal functions of different modules.
    workers = [text for file in files if "::worker::run\n" in (text := file.read_text())]
    totals = [int(total) for text in workers for total in re.findall(r"(?m)^totals: (\d+)", text)]
    for file in files:
        file.unlink()
    return max(totals), *(sum(int(row[column]) for row in statements) for column in ("prepared", "calls"))


def measure_load(servers, targets, name, mode):
    """Returns the instructions per transaction and the share of prepared calls; None without the program."""
    load = LOADS[mode]
    short, long = (count(servers, targets, name, load, transactions) for transactions in RUNS)
    if not short:
        return None
    instructions, prepared, calls = (new - old for new, old in zip(long, short))
    share = prepared / calls
    # With another share, the ratio of two programs would compare decisions, not code.
    if abs(share - load.share) > SHARE_TOLERANCE:
        raise RuntimeError(f"{name} has prepared {share:.1%} of the calls of the load {mode}, instead of {load.share:.0%}: "
                           "repeat the measurement on a quiet machine, or check auto_prepare")
    return {"instructions": instructions / (RUNS[1] - RUNS[0]) / CLIENTS, "prepared": share}


def measure(servers, targets):
    """Returns the result of `measure_load` for each load and target."""
    servers.sql(servers.ports[0], VIEW, "bench")
    servers.sql(servers.ports[0], "CREATE DATABASE page")
    subprocess.run([f"{servers.bin}/psql", "-Xq", "-v", "ON_ERROR_STOP=1", *servers.at(servers.ports[0]), "-f", pages.SHOP / "schema.sql", "page"],
                   check=True)
    # All reads go to the standby, so that no random choice changes the result.
    settings = ["num_init_children = 1", "sessions_per_child = 10", "backend_weight0 = 0",
                "read_after_write = off"]
    found = {}
    for mode in LOADS:
        # These loads have simple reads. Under callgrind, it would depend on the machine whether auto_prepare finds them worth preparing.
        targets.more = [*settings, "debug_batches = on"] if mode in ("tpcb", "page") else settings
        found[mode] = {name: measure_load(servers, targets, name, mode) for name in TARGETS}
    targets.more = []
    return found


def table(found):
    lines = [f"\n### instructions per transaction, {CLIENTS} client\n",
             "| load | pgbalancer | prepared calls | earlier | prepared calls | ratio |", "|---|---|---|---|---|---|"]
    for mode, cells in found.items():
        earlier, own = (cells[name] for name in TARGETS)
        columns = [f"{cell['instructions']:.0f} | {cell['prepared']:.1%}" if cell else "– | –" for cell in (own, earlier)]
        ratio = f"{own['instructions'] / earlier['instructions']:.3f}" if earlier else "–"
        lines.append(f"| {mode} | {' | '.join(columns)} | {ratio} |")
    return "\n".join(lines)
