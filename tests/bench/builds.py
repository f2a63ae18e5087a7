"""Compares the CPU time of two builds of pgbalancer, in the cells of the parts "queries" and "bulk".

Both builds run at the same time and do the same amount of work. Their clients take short turns, so that changes in
the speed of the machine affect both alike. Each round starts the builds again, in the opposite order.
"""
import contextlib
import functools
import itertools
import math
import signal
import statistics
import time

from accounts import cpu, members, processes
from loads import BULK, finish, pgbench, prepare_bulk
from targets import ABOUT

TARGETS = [name for name in ABOUT if name.startswith(("drop-in", "sample"))]
# Seconds.
TURN = 0.02
# Transactions of each mode that take about a second. The mode "cache" is left out, because these targets have no query cache.
TRANSACTIONS = {"simple": 6000, "extended": 5000, "prepared": 8000, "tpcb": 600, "connect": 600, "connect-scram": 100,
                "tls": 5000, "connect-tls": 60}


def take_turns(starts):
    """Starts a client program with each function, and lets only one of them run at a time until all have ended."""
    clients = []
    try:
        for start in starts:
            clients.append(start())
            clients[-1].send_signal(signal.SIGSTOP)
        while running := [client for client in clients if client.poll() is None]:
            for client in running:
                client.send_signal(signal.SIGCONT)
                time.sleep(TURN)
                client.send_signal(signal.SIGSTOP)
    finally:
        for client in clients:
            client.kill()
    for client in clients:
        finish(client)


def prepare_queries(servers, port, mode, clients, seconds, database):
    """Returns a function that starts the clients. As in "queries", only the `connect…` modes have no warm-up."""
    each = math.ceil(TRANSACTIONS[mode] * seconds / clients)
    start = functools.partial(pgbench, servers, port, mode, clients, ["-t", str(each), database])
    # A build may open its server connections at login or on demand, so the warm-up ends when it opens no more.
    connections, before = 0, -1
    while connections > before and not mode.startswith("connect"):
        finish(start())
        connections, before = len(members(servers.pids(), processes())), connections
    return start


def compare(options, servers, targets, builds, clients, loads, databases):
    """Starts the builds in this order; yields each load with the CPU seconds of each build."""
    with contextlib.ExitStack() as stack:
        ports, roots = zip(*(stack.enter_context(targets.running(build, clients)) for build in builds))
        for load in loads:
            starts = [prepare_bulk(servers, port, load, options.megabytes) if load in BULK else
                      prepare_queries(servers, port, load, clients, options.seconds, database if load == "tpcb" else "bench")
                      for (port,), database in zip(ports, databases)]
            before = [cpu(root) for root in roots]
            take_turns(starts)
            yield load, {build: cpu(root) - start for build, root, start in zip(builds, roots, before)}


def measure(options, servers, targets, names, found):
    """Adds the ratio of each round to `found`, by load and target."""
    # The order of the builds affects the ratio, so both orders get the same number of rounds.
    rounds = options.rounds + options.rounds % 2
    cells = itertools.product(range(rounds), [name for name in TARGETS if name in names],
                              options.clients or [1, 8, 32, 200], [False, True])
    # Suspended transactions keep their locks, so each build needs a database of its own.
    with servers.copy("bench_0") as first, servers.copy("bench_1") as second:
        for number, name, clients, tls in cells:
            modes = [mode for mode in options.modes.split(",") if mode in TRANSACTIONS]
            loads = [*modes, *(BULK if clients == 1 and options.megabytes else [])]
            loads = [load for load in loads if ("tls" in load) == tls]
            if not loads:
                continue
            targets.tls = tls
            # A single session would choose its node by chance, and that changes its cost.
            targets.more = ["backend_weight0 = 0"] if clients == 1 and not name.endswith("-1n") else []
            builds = [name, f"earlier:{name}"]
            order = builds[::-1] if number % 2 else builds
            for load, spent in compare(options, servers, targets, order, clients, loads, [first, second]):
                title = load if load in BULK else f"{load}, {clients} clients"
                ratio = spent[builds[0]] / spent[builds[1]]
                found.setdefault(title, {}).setdefault(name, []).append(ratio)
                print(f"{title}, {name}: {ratio:.3f}", flush=True)
    targets.tls, targets.more = False, []


def table(found):
    lines = ["\n### CPU time compared with an earlier build\n", f"| load | {' | '.join(TARGETS)} |", "|---" * (len(TARGETS) + 1) + "|"]
    for load, cells in found.items():
        texts = [f"{statistics.median(cells[name]):.2f}" if name in cells else "–" for name in TARGETS]
        lines.append(f"| {load} | {' | '.join(texts)} |")
    return "\n".join(lines)
