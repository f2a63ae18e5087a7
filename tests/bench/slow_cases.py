"""Measures the loads in which pgbalancer can easily be slower or larger than other poolers, with the recommended profile.

pgbouncer, the program of --earlier and pgbalancer take turns on the same servers. --loads selects by the names in `GROUPS`.
A load yields its figures, each as a title, a number of decimal places, and the value of each program in each round.
"""
import contextlib
import itertools
import os
import re
import signal
import statistics
import subprocess
import time
import unittest.mock

import applications
import failover
import pages
import pooling
from accounts import cpu, members, memory, processes
from applications import EVENTS, INSERTS, READS, Programs, print_head, print_row
from own_work import connect
from pages import SHOP, USER, in_turns
from peers import LIMIT, POOL_SIZE
from report import ratio
from servers import SECRET, Servers
from traffic import bodies, message
from waits import relay_counts

PEER, EARLIER, OURS = "pgbouncer", "earlier", "pgbalancer"
# Columns of `pooling.Clients.rows`.
OWN_CPU, RATE, P99 = 0, 2, 3
# Longest turn in seconds; --seconds can only shorten it.
TURN = 2
# The load `round-trips`: its connections, the requests of a turn, and the seconds between two requests.
CONNECTIONS, REQUESTS, THINKING = 8, 96, 0.005
STATEMENTS = {b"read": b"SELECT abalance FROM pgbench_accounts WHERE aid = $1",
              b"write": b"UPDATE pgbench_accounts SET abalance = abalance + 1 WHERE aid = $1"}
# Inserts per second beside the busy readers. They go directly to the primary.
INSERT_RATE = 1000
# Seconds: the length of a stall, the time from one stall to the next, and the time in which a pooler may give memory back.
STALL, STALL_PERIOD, REST = 0.2, 10, 5
# The value that `bctl doctor` recommends.
RETRY_INTERVAL = "500ms"


class Poolers(Programs):
    """The programs that are compared. `names` has all of them, and `ours` omits pgbouncer."""

    def __init__(self, options, servers, targets):
        super().__init__(options, servers, targets)
        self.ours = [EARLIER, OURS] if options.earlier else [OURS]
        self.names, self.pool_size, self.seconds = [PEER, *self.ours], POOL_SIZE, min(options.seconds, TURN)

    def command(self, name, port, clients, nodes=None):
        return [*super().command(name, port, clients, nodes), *([self.directory / "round_trips"] if name == "delay" else [])]

    def launch(self, stack, name, nodes=None):
        """Starts a program, and returns its port and its processes."""
        ports, roots = stack.enter_context(self.running(name, 0, nodes or self.nodes))
        if not ports:
            raise RuntimeError(f"could not start {name}")
        return ports[0], roots

    def measure_turns(self, names, turn):
        """Returns a row for each round of each program. `turn` gets the name of a program, and returns its row."""
        cells = {name: [] for name in names}
        for name in in_turns(names, self.options.rounds):
            cells[name].append(turn(name))
        return cells

    def position_queries(self, name):
        """Returns the number of queries for WAL positions that one of our programs has sent to any server."""
        return sum(row["queries"] for row in self.report("gain", name)["own_work"] if row["purpose"] == "wal_positions")

    def shop_clients(self, stack, name, script, count, protocol="simple"):
        port, roots = self.launch(stack, name)
        load = pooling.Load(["-f", str(SHOP / f"{script}.sql")], user=USER, warm_up=1)
        return stack.enter_context(pooling.Clients(self.servers, port, roots, load, protocol, count, "shop"))


def column(cells, number, names=None):
    return {name: [row[number] for row in cells[name]] for name in names or cells}


def growth(after, before):
    return [new - old for new, old in zip(after, before)]


def rows_of(crowds):
    """Ends the clients, and returns their rounds."""
    cells = {name: crowd.rows() for name, crowd in crowds.items()}
    if failed := [name for name, rows in cells.items() if not rows]:
        raise RuntimeError(f"the clients of {', '.join(failed)} have failed")
    return cells


def send(session, request):
    if errors := bodies(session.run(request + message(b"S")), b"E"):
        raise RuntimeError(f"{request} has failed: {errors}")


def play_requests(poolers, sessions, keys):
    """Sends one request after the other, each on the next connection. Returns the mean round trips of a statement.

    Only the round trips between a statement and its answer count, and those that overlap count once. So a query in the background
    adds nothing, unless the statement waits for it.
    """
    trips = []
    for number in range(REQUESTS):
        key = b"%d" % next(keys)
        for name in [b"write"] * (number % 3 == 0) + [b"read"] * 5:
            bind = message(b"B", b"\0" + name + b"\0\0\0\0\1" + len(key).to_bytes(4, "big") + key + b"\0\0")
            _, before = relay_counts(poolers)
            send(sessions[number % CONNECTIONS], bind + message(b"E", bytes(5)))
            trips.append(relay_counts(poolers)[1] - before)
        time.sleep(THINKING)
    return statistics.mean(trips)


def measure_requests(poolers, names, parameters):
    """Returns the round trips, the percentage of reads on the standby, the position queries of a request,
    and the microseconds of CPU time that a request costs the primary."""
    ports, sessions, keys = {}, {}, itertools.count(1, 7)
    primary, poolers.more = poolers.servers.pids()[:1], parameters

    def turn(name):
        def counters():
            return [*poolers.read_counts(ports[name]), poolers.position_queries(name)] if name != PEER else [0, 0, 0]

        before, cpu_before = counters(), cpu(primary)
        trips = play_requests(poolers, sessions[name], keys)
        used = cpu(primary) - cpu_before
        on_primary, on_standby, queries = growth(counters(), before)
        return trips, 100 * on_standby / max(on_primary + on_standby, 1), queries / REQUESTS, used * 1e6 / REQUESTS

    with contextlib.ExitStack() as stack:
        relays = [poolers.launch(stack, "delay", [node])[0] for node in poolers.nodes[:2]]
        for name in names:
            ports[name], _ = poolers.launch(stack, name, relays)
            sessions[name] = [stack.enter_context(contextlib.closing(connect(ports[name], "bench"))) for _ in range(CONNECTIONS)]
            for session, (statement, text) in itertools.product(sessions[name], STATEMENTS.items()):
                send(session, message(b"P", statement + b"\0" + text + b"\0\0\0"))
            play_requests(poolers, sessions[name], keys)
        return poolers.measure_turns(names, turn)


def round_trips(poolers):
    cells = measure_requests(poolers, poolers.names, [])
    yield "requests with a standby: round trips that a statement waits for", 3, column(cells, 0)
    unchecked = measure_requests(poolers, poolers.ours, ["read_after_write = off", "monotonic_reads = off"])
    yield "the same without `read_after_write` and `monotonic_reads`", 3, column(unchecked, 0)
    yield "requests with a standby: reads on the standby, %", 0, column(cells, 1, poolers.ours)
    yield "requests with a standby: position queries per request", 2, column(cells, 2, poolers.ours)
    yield "requests with a standby: all CPU time of the primary per request, µs", 0, column(cells, 3)


def busy_readers(poolers):
    ports, crowds, poolers.more = {}, {}, ["read_after_write = global"]

    def turn(name):
        before, begin = [poolers.position_queries(name), *poolers.read_counts(ports[name])], time.monotonic()
        crowds[name].turn(poolers.seconds)
        seconds = time.monotonic() - begin
        queries, *reads = growth([poolers.position_queries(name), *poolers.read_counts(ports[name])], before)
        return 100 * sum(reads[1:]) / sum(reads), queries / seconds

    with contextlib.ExitStack() as stack:
        inserts = [f"{poolers.servers.bin}/pgbench", *poolers.servers.at(poolers.nodes[0]), "-n", "-c", "8", "-R", str(INSERT_RATE),
                   "-T", "100000", "-f", pooling.HERE / INSERTS.script, "bench"]
        stack.callback(stack.enter_context(subprocess.Popen(inserts, stdout=subprocess.DEVNULL)).kill)
        for name in poolers.ours:
            ports[name], _ = poolers.launch(stack, name)
            crowds[name] = poolers.clients(stack, READS, ports[name])
        cells = poolers.measure_turns(poolers.ours, turn)
    yield "200 busy readers: reads on two standbys, %", 0, column(cells, 0)
    yield "200 busy readers: position queries per second", 0, column(cells, 1)


@contextlib.contextmanager
def shop_load(poolers, script, count, protocol="simple"):
    """Yields the clients of each program."""
    with contextlib.ExitStack() as stack:
        yield {name: poolers.shop_clients(stack, name, script, count, protocol) for name in poolers.names}


@contextlib.contextmanager
def with_tls(poolers):
    """Uses TLS on both sides of the poolers, as the part `pages` does."""
    with (unittest.mock.patch.dict(os.environ, PGSSLMODE="require"),
          unittest.mock.patch.multiple(poolers, tls=True, server_sslmode="require")):
        yield


def unique_statements(poolers):
    def turn(name):
        crowds[name].turn(poolers.seconds)
        return [memory(crowds[name].roots) / 1024]

    with with_tls(poolers), shop_load(poolers, "unique", 16) as crowds:
        sizes, cells = poolers.measure_turns(crowds, turn), rows_of(crowds)
        time.sleep(REST)
        later = {name: [memory(crowd.roots) / 1024] for name, crowd in crowds.items()}
    yield "statements that never repeat: transactions per second", 0, column(cells, RATE)
    yield "statements that never repeat: memory, MB", 0, column(sizes, 0)
    yield f"statements that never repeat: memory {REST} s after the load, MB", 0, later


def large_results(poolers):
    for script, title in (("megabyte", "1 MB"), ("many-rows", "5,000 rows")):
        with with_tls(poolers), shop_load(poolers, script, 4) as crowds:
            poolers.measure_turns(crowds, lambda name: crowds[name].turn(poolers.seconds / 2))
            yield f"a result of {title}: CPU time of the pooler, µs", 0, column(rows_of(crowds), OWN_CPU)


def prepared_pages(poolers):
    with with_tls(poolers), shop_load(poolers, "page", 16, "prepared") as crowds:
        poolers.measure_turns(crowds, lambda name: crowds[name].turn(poolers.seconds))
        cells = rows_of(crowds)
    yield "page of an ORM, 16 clients that prepare: 99th percentile, ms", 1, column(cells, P99)
    yield "page of an ORM, 16 clients that prepare: pages per second", 0, column(cells, RATE)


def stall(servers):
    pids = members(servers.pids(), processes())

    def tell(what):
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, what)

    try:
        tell(signal.SIGSTOP)
        time.sleep(STALL)
    finally:
        tell(signal.SIGCONT)


def stalls(poolers):
    """The programs run at the same time, so that they meet the same stalls. A round lasts from one stall to the next."""
    shares = {name: [] for name in poolers.ours}
    with contextlib.ExitStack() as stack:
        for crowd in [poolers.shop_clients(stack, name, "point", 4) for name in shares]:
            crowd.tell(signal.SIGCONT)
        time.sleep(1)
        for _ in range(poolers.options.rounds):
            before = {name: poolers.calls(name) for name in shares}
            stall(poolers.servers)
            time.sleep(STALL_PERIOD - STALL)
            for name, rounds in shares.items():
                prepared, calls = growth(poolers.calls(name), before[name])
                rounds.append(100 * prepared / calls)
    yield f"the server stalls for {STALL * 1000:.0f} ms every {STALL_PERIOD} s: reads that stay prepared, %", 0, shares


def restart_primary(poolers, name):
    """Returns the longest time in seconds for which a client has not committed."""
    scene, commits = failover.Scene(poolers.servers, poolers, name), [[] for _ in range(failover.CLIENTS)]

    def restart(node):
        scene.ctl(node, "-l", str(scene.cluster / f"node{node}.log"), "-m", "fast", "restart")

    def work(client, number):
        failover.write(client, number)
        commits[number].append(time.monotonic())
        # Busy Python threads would delay each other, and the restart.
        time.sleep(0.02)

    def await_commits():
        begin = time.monotonic()
        while not all(own and own[-1] > begin for own in commits):
            if time.monotonic() > begin + LIMIT:
                raise RuntimeError(f"could not write through {name}: {load.errors[-1:]} {load.broken[-1:]}")
            time.sleep(0.05)

    # A standby counts its retry interval from its last failure, which may be that of the previous round.
    restart(1)
    poolers.servers.catch_up()
    with contextlib.ExitStack() as stack:
        load = failover.Load(poolers.launch(stack, name)[0], work)
        try:
            await_commits()
            restart(0)
            await_commits()
        finally:
            load.going = False
    load.end()
    return max(later - sooner for own in commits for sooner, later in itertools.pairwise(own))


def restarts(poolers):
    title = "restart of a primary with a standby: wait of writers, s"
    # The standby's timer decides this figure, so one round is enough.
    by_default = {name: [restart_primary(poolers, name)] for name in poolers.names}
    poolers.servers.sql(poolers.nodes[1], f"ALTER SYSTEM SET wal_retrieve_retry_interval = '{RETRY_INTERVAL}'")
    yield title, 2, poolers.measure_turns(poolers.names, lambda name: restart_primary(poolers, name))
    yield "the same with the default of `wal_retrieve_retry_interval`, in one round", 2, by_default


@contextlib.contextmanager
def three_servers(options):
    with Servers(options.bin, options.cluster, 5, 2, applications.SETTINGS) as servers:
        for statement in (EVENTS, "CHECKPOINT"):
            servers.sql(servers.ports[0], statement, "bench")
        servers.catch_up()
        yield servers


@contextlib.contextmanager
def shop_server(options):
    with Servers(options.bin, options.cluster, 1, 0, pages.SETTINGS) as servers, unittest.mock.patch.dict(os.environ, PGPASSWORD=SECRET):
        pages.create_database(servers, "shop", "schema.sql")
        servers.sql(servers.ports[0], "CHECKPOINT")
        yield servers


def two_servers(options):
    return Servers(options.bin, options.cluster, 1, 1)


# The loads by their names, and the servers that they share.
GROUPS = {
    three_servers: {"round-trips": round_trips, "readers": busy_readers},
    shop_server: {"unique": unique_statements, "results": large_results, "p99": prepared_pages, "stalls": stalls},
    two_servers: {"restart": restarts},
}


def summarize(title, places, rounds):
    """Prints the medians of a figure, and returns those that may be published."""
    medians = {name: statistics.median(values) for name, values in rounds.items()}
    cells = {name: [[value] for value in values] for name, values in rounds.items()}
    print_row(title, *(f"{medians[name]:,.{places}f}" if name in medians else "–" for name in (PEER, EARLIER, OURS)),
              ratio(cells, EARLIER, PEER, 0), ratio(cells, OURS, PEER, 0), ratio(cells, OURS, EARLIER, 0))
    return {"places": places, **{name: value for name, value in medians.items() if name != EARLIER}}


def measure(options, targets):
    targets.build_floor(["delay"])
    results = {}
    print_head("slow cases", "figure", PEER, EARLIER, OURS, "earlier to pgbouncer", "to pgbouncer", "to earlier")
    for start_servers, loads in GROUPS.items():
        if chosen := [load for name, load in loads.items() if re.search(options.loads, name)]:
            with start_servers(options) as servers:
                for load in chosen:
                    for title, places, rounds in load(Poolers(options, servers, targets)):
                        results[title] = summarize(title, places, rounds)
    return results
