"""Measures transaction pooling (many clients share 20 connections to one server) and read batches.

All targets of a load run at the same time, and their clients work in turn. So the ratios of a round compare the same few
seconds.
"""
import bisect
import contextlib
import dataclasses
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from accounts import cpu_of, members, processes
from servers import SECRET

POOL_SIZE = 20
HERE = Path(__file__).parent
# One short read, as in pgbench -S, but without a query before the measurement.
READ = str(HERE / "read.sql")
PROTOCOLS = ["simple", "extended", "prepared"]
# Seconds until all server connections are open.
WARM_UP = 3


@dataclasses.dataclass
class Load:
    """Options of pgbench. `others`: returns the command of further clients, which are not measured."""
    options: list[str]
    writes: bool = False
    others: object = None
    user: str = "postgres"
    warm_up: float = WARM_UP


@dataclasses.dataclass
class Plan:
    """Targets and loads of a part. Ratios refer to the first target."""
    title: str
    clients: list[int]
    targets: list[str]
    loads: dict[str, Load]


def disturbers(_servers, port):
    return [sys.executable, str(HERE / "disturb.py"), str(port)]


def busy_user(servers, port):
    return [f"{servers.bin}/pgbench", *servers.at(port), "-n", "-c", "990", "-T", "100000", "-f", READ, "bench"]


POOLERS = ["pgbouncer-pool", "sample-pool"]
WRITES = {"-N": Load(["-N"], True), "TPC-B": Load(["-b", "tpcb-like"], True)}
PLANS = {
    "pooling": Plan(f"{{}} clients on {POOL_SIZE} server connections", [200, 1000, 10000], POOLERS,
                    {"-S": Load(["-S"]), **WRITES}),
    # No pooler can need less CPU time than a relay, or serve more writes than a server with as many connections.
    "floor": Plan("writes of {} clients", [POOL_SIZE], ["pgbouncer-pool", "direct", "relay", "sample-pool"],
                  WRITES),
    "fairness": Plan("a user with {} clients", [10], POOLERS,
                     {"alone": Load(["-f", READ], user="bencher"),
                      "next to 990 clients": Load(["-f", READ], others=busy_user, user="bencher")}),
    "batches": Plan("short reads, {} clients", [1, 8, 32, 200],
                    ["direct", "batch", "pgbouncer-pool", "sample-file-1n", "sample-file", "earlier-1n", "earlier"],
                    {"read": Load(["-f", READ])}),
    "mixed": Plan("short and long reads, {} clients", [32, 200], ["sample-file-unbatched", "sample-file"],
                  {"mixed": Load(["-f", f"{READ}@95", "-f", f"{HERE / 'long_read.sql'}@5"], others=disturbers)}),
}


class Clients:
    """The clients of a target, suspended except in the turns of this target. They log each transaction."""

    def __init__(self, servers, port, roots, load, protocol, count, database):
        self.servers, self.roots, self.warm_up = servers, roots, load.warm_up
        self.directory = tempfile.TemporaryDirectory()
        # Mostly notices of waiting clients.
        self.errors = tempfile.TemporaryFile("w+")
        # Start, end, and CPU seconds of target and servers.
        self.turns = []
        # pgbench waits for the answer to each Parse. Meanwhile the other clients of its thread cannot end their
        # transactions, which may hold all server connections. Other threads would fill the queue before each Parse.
        threads = min(2, count) if protocol != "prepared" or count <= 200 and not load.writes else count if load.writes else 1
        commands = [[f"{servers.bin}/pgbench", *servers.at(port, load.user), "-n", "-c", str(count), "-j", str(threads),
                     "-M", protocol, "-T", "100000", "-l", "--log-prefix", f"{self.directory.name}/log", *load.options, database]]
        commands += [load.others(servers, port)] if load.others else []
        self.processes = [subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=self.errors, start_new_session=True,
                                           env={**os.environ, "PGPASSWORD": SECRET}) for command in commands]
        # Seconds until each client has had a transaction.
        self.settling = 0.1 + count / (1000 if load.writes else 10000)

    def __enter__(self):
        until = time.monotonic() + 120
        # pgbench opens its log files first, and writes to them when all clients are connected.
        while self.is_running() and time.monotonic() < until and not self.has_started():
            time.sleep(0.05)
        time.sleep(self.warm_up + self.settling)
        self.tell(signal.SIGSTOP)
        return self

    def __exit__(self, *_):
        self.tell(signal.SIGKILL)
        for process in self.processes:
            process.wait()
        self.directory.cleanup()
        with self.errors:
            self.errors.seek(0)
            print(next((line for line in self.errors if "error" in line), ""), end="")

    def logs(self):
        return Path(self.directory.name).iterdir()

    def has_started(self):
        return any(path.stat().st_size for path in self.logs())

    def is_running(self):
        return all(process.poll() is None for process in self.processes)

    def tell(self, what):
        for process in self.processes:
            process.send_signal(what)

    def turn(self, seconds):
        table = processes()
        groups = [members(roots, table) for roots in (self.roots, self.servers.pids())]
        self.tell(signal.SIGCONT)
        time.sleep(self.settling)
        before, begin = [cpu_of(pids) for pids in groups], time.time()
        time.sleep(seconds)
        after, end = [cpu_of(pids) for pids in groups], time.time()
        self.tell(signal.SIGSTOP)
        spent = (sum(now[pid] - then[pid] for pid in now.keys() & then) for then, now in zip(before, after))
        self.turns.append((begin, end, *spent))

    def transactions(self):
        """Ends the clients; returns the end and the latency in ms of their transactions, in order."""
        # This is how pgbench learns that its time is over.
        self.processes[0].send_signal(signal.SIGALRM)
        self.tell(signal.SIGCONT)
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.processes[0].wait(60)
        self.tell(signal.SIGKILL)
        lines = (line.split() for path in self.logs() for line in path.read_text().splitlines())
        return sorted((int(line[4]) + int(line[5]) / 1e6, int(line[2]) / 1000) for line in lines if len(line) == 6)

    def transactions_by_turn(self):
        """Ends the clients; returns each turn with its transactions. Empty if clients have failed."""
        found = self.transactions() if self.is_running() else []
        return [(turn, found[bisect.bisect(found, turn[:1]):bisect.bisect(found, turn[1:2])]) for turn in self.turns if found]

    def rows(self):
        """Returns for each turn: CPU per transaction of target and servers in µs, transactions per second, and p99 latency
        in ms. Empty if clients have failed."""
        rows = []
        for (begin, end, own, server), done in self.transactions_by_turn():
            # Transactions that were suspended do not count.
            latencies = [latency for ended, latency in done if ended - latency / 1000 >= begin - self.settling]
            if len(latencies) < 2:
                return []
            late = statistics.quantiles(latencies, n=100)[98]
            rows.append((own / len(done) * 1e6, server / len(done) * 1e6, len(done) / (end - begin), late))
        return rows


def side_by_side(options, servers, targets, names, load, protocol, count):
    """Returns one row per round for each available target."""
    with contextlib.ExitStack() as stack:
        crowds = {}
        for name in names:
            # Suspended transactions keep their locks, so each target needs a database of its own.
            database = stack.enter_context(servers.copy(f"bench_{len(crowds)}")) if load.writes else "bench"
            ports, roots = stack.enter_context(targets.running(name, count))
            if ports:
                crowds[name] = stack.enter_context(Clients(servers, ports[0], roots, load, protocol, count, database))
        for _ in range(options.rounds):
            for crowd in crowds.values():
                crowd.turn(options.seconds)
        return {name: crowd.rows() for name, crowd in crowds.items()}


def measure(part, options, servers, targets, ratio):
    """Prints the results of each load, and returns them."""
    plan, results = PLANS[part], {}
    names = [name for name in plan.targets if not options.only or name in options.only.split(",")]
    for count in options.clients or plan.clients:
        print(head(plan, count, names[0]), flush=True)
        results[str(count)] = {}
        for title, load in plan.loads.items():
            for protocol in [protocol for protocol in PROTOCOLS if protocol in options.modes.split(",")]:
                cells = side_by_side(options, servers, targets, names, load, protocol, count)
                results[str(count)][f"{title}, {protocol}"] = cells
                print(rows_of(f"{title}, {protocol}", cells, ratio), flush=True)
    return results


def tables(part, results, ratio):
    lines = []
    for clients, loads in results.items():
        base = next(name for cells in loads.values() for name in cells)
        lines += [head(PLANS[part], clients, base), *(rows_of(load, cells, ratio) for load, cells in loads.items())]
    return "\n".join(lines)


def head(plan, clients, base):
    return (f"\n### {plan.title.format(clients)}\n\n"
            f"| load | target | CPU µs | to {base} | server CPU µs | to {base} | a second | to {base} | p99, ms | to {base} |\n"
            "|---|---|---|---|---|---|---|---|---|---|")


def rows_of(load, cells, ratio):
    lines, base = [], next(iter(cells))
    for name, rows in cells.items():
        if not rows:
            lines.append(f"| {load} | {name} | failed | | | | | | | |")
            continue
        own, server, speed, late = (statistics.median(column) for column in zip(*rows))
        lines.append(f"| {load} | {name} | {own:.1f} | {ratio(cells, name, base, 0)} | {server:.1f} "
                     f"| {ratio(cells, name, base, 1)} | {speed:.0f} | {ratio(cells, name, base, 2)} | {late:.1f} "
                     f"| {ratio(cells, name, base, 3)} |")
    return "\n".join(lines)
