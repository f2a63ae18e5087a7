"""Measures the recorded traffic of real applications: one user, no TLS, no fsync.

Each target has a server of its own, so that all CPU time of that server counts for it. All targets run at the same time.
If a busy machine prolongs a round, the CPU time that an idle target uses in the additional seconds is subtracted.

The target `floor` shows what preparation can gain at best: a direct client that reuses its connections and names each repeated read.
The recordings stay in target/applications/recordings; remove a file to record it again. The file of --results gets the time of each statement.
"""
import collections
import concurrent.futures
import contextlib
import itertools
import pathlib
import pickle
import re
import statistics
import subprocess
import tempfile
import threading
import time

from accounts import cpu_of, members, processes
from applications import Programs, print_head, print_row, selected
from floor_client import KEYS, Floor, split
from peers import POOL_SIZE
from report import quotient
from servers import Servers, free_port
from sites import REQUESTS_PER_VISIT, SITES, USER, Fixture
from traffic import Client, Recorder, bodies, message

SETTINGS = ["ssl = off", "max_connections = 100", "shared_buffers = '128MB'"]
# Requests of the warm-up. A worker prepares a statement after about 10 executions, and the server keeps its plan after 5 more.
WARM_UP = 30 * REQUESTS_PER_VISIT
# Seconds of a round, and the rounds of a recording. One more round finds the obstacles.
SECONDS, MAX_ROUNDS = 5, 5
# Columns of a round.
SERVER, POOLER, ELAPSED = range(3)


class Target(Programs):
    """A pooler or a direct client, with its server."""

    def __init__(self, name, options, servers, targets):
        super().__init__(options, servers, targets)
        self.name, self.pool_size, self.launcher = name, POOL_SIZE, ()
        self.more = ["describe_from_memory=on"] if name == "described" else []
        self.pgbouncer_more = ["ignore_startup_parameters = extra_float_digits"]

    def command(self, name, port, clients, nodes=None):
        if name == "delay":
            return [*super().command(name, port, clients, nodes), self.directory / "round_trips"]
        if name == "pgbouncer":
            return super().command(name, port, clients, nodes)
        api_port = self.api_ports["pgbalancer"] = free_port()
        program = [self.earlier if name == "earlier" else self.program, "-f", str(self.directory / f"{port}/pgbalancer.conf")]
        (self.directory / str(port)).mkdir()
        hosts = ",".join(f"127.0.0.1:{node}" for node in nodes)
        subprocess.run([*program, "init", f"postgres://postgres@{hosts}/postgres", "--listen=127.0.0.1", f"--port={port}",
                        f"--set=pcp_port={free_port()}", f"--set=rest_api_port={api_port}", "--set=rest_api_trust_local=on",
                        *(f"--set={it}" for it in self.more)], check=True, stdin=subprocess.DEVNULL, capture_output=True)
        return [*program, "-n"]

    def sql(self, text, database="postgres"):
        return subprocess.check_output(self.servers.psql(self.nodes[0], text, database)).splitlines()

    @contextlib.contextmanager
    def started(self, database, nodes=None):
        """Creates an empty database, and starts the pooler and a client. `nodes`: the ports at which they reach the server."""
        self.sql(f"CREATE DATABASE {database} OWNER {USER}")
        with self.running("direct" if self.name == "floor" else self.name, 0, nodes or self.nodes, self.launcher) as (ports, self.roots):
            if not ports:
                raise RuntimeError(f"could not start {self.name}")
            self.client = (Floor if self.name == "floor" else Client)(self.name, ports[0])
            yield
            self.client.finish()
        self.sql(f"DROP DATABASE {database} WITH (FORCE)")

    @contextlib.contextmanager
    def filled(self, database, migrations, data, nodes=None):
        """As `started`, with the tables and the first data of an application."""
        with self.started(database, nodes):
            # The migrations bypass the poolers: those of Rails fail through pgbouncer.
            port, self.client.port = self.client.port, self.nodes[0]
            self.play(migrations)
            self.client.port = port
            self.play(data)
            yield

    def play(self, steps):
        for step in steps:
            self.client.play(step)

    def cpu(self, table):
        return [sum(table[pid][1] for pid in members(roots, table)) for roots in (self.servers.pids(), self.roots)]

    def logins(self, database):
        return int(*self.sql(f"SELECT sessions FROM pg_stat_database WHERE datname = '{database}'"))

    @contextlib.contextmanager
    def planner_log(self):
        """Yields the log of the server, in which the planner reports its CPU time meanwhile."""
        def switch(state):
            self.sql(f"ALTER SYSTEM SET log_planner_stats = {state}")
            self.sql("SELECT pg_reload_conf()")

        with (self.directory / "cluster/node0.log").open("rb") as log:
            switch("on")
            yield log
            switch("off")


class Obstacles:
    """Replays steps through pgbalancer, and adds up the CPU seconds of their server processes by obstacle and text."""

    def __init__(self, target):
        (postmaster,), self.client = target.servers.pids(), target.client
        self.children = pathlib.Path(f"/proc/{postmaster}/task/{postmaster}/children")
        self.seconds, self.used = collections.defaultdict(collections.Counter), self.sessions()

    def sessions(self):
        found = []
        for pid in self.children.read_text().split():
            with contextlib.suppress(OSError):  # The process has ended.
                if USER in pathlib.Path(f"/proc/{pid}/cmdline").read_text():
                    found.append(pid)
        return cpu_of(found)

    def play(self, steps):
        for step in steps:
            self.client.play(step)
            # A Parse counts for the execution that follows. A question between them would replace the unnamed statement.
            if step.tags:
                before, self.used = self.used, self.sessions()
                text = " ".join(split(step.text)[0].decode(errors="replace").replace("\0", "?").split())
                self.seconds[self.obstacle(step)][text] += sum(used - before.get(pid, 0) for pid, used in self.used.items())

    def obstacle(self, step):
        if not step.is_read:
            return "writes" if step.tags[-1].startswith((b"INSERT", b"UPDATE", b"DELETE")) else "BEGIN, COMMIT, SET and others"
        answer = self.client.sessions[step.session].run(message(b"Q", b"PGPOOL EXPLAIN ROUTE " + step.text + b"\0"))
        (columns,), (row,) = bodies(answer, b"T"), bodies(answer, b"D")
        route, at = {}, 2
        for name in re.findall(rb"(\w+)\0.{18}", columns[2:], re.S):
            length = int.from_bytes(row[at:at + 4], "big")
            route[name.decode()], at = row[at + 4:at + 4 + length].decode(), at + 4 + length
        reason, detail = (route[name].partition(":")[0] for name in ("not_prepared_because", "not_batched_because"))
        if step.is_named:
            return f"named by the client, but `{reason}`" if reason in ("ties", "limit") else "named by the client"
        return f"`{reason}` ({detail})" if reason == "not_batched" else f"`{reason}`" if reason else "prepared"


def pacer(rate):
    """Returns a function that waits until the next request is due."""
    times = itertools.count(time.monotonic(), 1 / rate)
    return lambda: time.sleep(max(0, next(times) - time.monotonic()))


def record(kind, direct):
    """Returns lists of steps: those of the migrations, of the first data, and of each request."""
    options = direct.options
    with direct.started(kind.title), Recorder(direct.nodes[0]) as recorder, tempfile.TemporaryDirectory() as directory:
        threading.Thread(target=recorder.serve_forever, daemon=True).start()
        site = kind(options.applications.resolve(), pathlib.Path(directory), recorder.server_address[1], options.bin)
        recorder.begin_group()
        site.migrate()
        if kind.rate:
            recorder.begin_group()
            with site.serving():
                site.fill()
                wait = pacer(kind.rate)
                site.before_request = lambda: (wait(), recorder.begin_group())
                for number in range((WARM_UP + (MAX_ROUNDS + 1) * SECONDS * kind.rate) // REQUESTS_PER_VISIT):
                    site.visit(number)
        recorder.shutdown()
        return recorder.groups


def recording(kind, direct):
    path = direct.options.recordings / f"{kind.title}.pickle"
    if not path.exists():
        subprocess.run([pathlib.Path(direct.options.cluster).with_name("need"), "sites"], check=True)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(pickle.dumps(record(kind, direct)))
    return pickle.loads(path.read_bytes())


@contextlib.contextmanager
def with_servers(options, targets, *names):
    with contextlib.ExitStack() as stack:
        yield {name: Target(name, options, stack.enter_context(Servers(options.bin, options.cluster, 1, 0, SETTINGS)), targets)
               for name in names if name != "earlier" or options.earlier}


@contextlib.contextmanager
def counting(targets, cells):
    """Appends the CPU seconds of each target's server and pooler to its cell, and the elapsed seconds."""
    before, begin = processes(), time.monotonic()
    yield
    after, elapsed = processes(), time.monotonic() - begin
    for target in targets:
        cells.setdefault(target.name, []).append([*(new - old for new, old in zip(target.cpu(after), target.cpu(before))), elapsed])


def without_delay(row, idle):
    """Removes what the checks have cost while a round took longer than planned, as it does on a busy machine."""
    return [row[column] - idle[column] * (row[ELAPSED] - SECONDS) / idle[ELAPSED] for column in (SERVER, POOLER)]


def play_round(players, requests, rate):
    def play(number, player):
        # The players take turns as long as they keep up.
        time.sleep(number / len(players) / rate)
        wait = pacer(rate)
        for steps in requests:
            wait()
            player.play(steps)

    with concurrent.futures.ThreadPoolExecutor(len(players)) as threads:
        list(threads.map(play, itertools.count(), players))


def warm_up(players, database, requests):
    play_round(players, requests[:WARM_UP // 6], float("inf"))
    # The statistics are gathered early, since they end all kept plans.
    for target in players:
        target.sql("VACUUM ANALYZE", database)
    play_round(players, requests[WARM_UP // 6:WARM_UP], float("inf"))


def measure_planning(kind, players, recorded, count):
    """Returns the CPU seconds of each server's planner for `count` requests.

    This is a run of its own: the log costs CPU time, and a reload in between would make pgbalancer replace its connections.
    """
    migrations, data, *requests = recorded
    with contextlib.ExitStack() as stack:
        logs = {target.name: stack.enter_context(target.planner_log()) for target in players}
        for target in players:
            stack.enter_context(target.filled(kind.title, migrations, data))
        warm_up(players, kind.title, requests)
        for log in logs.values():
            log.seek(0, 2)
        play_round(players, requests[WARM_UP:][:count], float("inf"))
        return {name: sum(map(float, itertools.chain(*re.findall(rb"!\t([\d.]+) s user, ([\d.]+) s system", log.read()))))
                for name, log in logs.items()}


def measure_site(kind, targets, rounds):
    migrations, data, *requests = recorded = recording(kind, targets["direct"])
    size, players, ours, floor = SECONDS * kind.rate, list(targets.values()), targets["pgbalancer"], targets["floor"]
    *measured, last = [requests[WARM_UP + number * size:][:size] for number in range(rounds + 1)]
    planning = measure_planning(kind, [it for it in players if it is not floor], recorded, size)
    cells, idle, profiled = {}, {}, {}
    with contextlib.ExitStack() as stack:
        for target in players:
            stack.enter_context(target.filled(kind.title, migrations, data))
        floor.client.choose_reads(itertools.chain(*requests), [row.split(b"|") for row in floor.sql(KEYS, kind.title)])
        warm_up(players, kind.title, requests)
        before = *ours.calls(), ours.logins(kind.title)
        for own in measured:
            # No target always has the same place in the turns.
            players.append(players.pop(0))
            with counting(players, cells):
                play_round(players, own, kind.rate)
        with counting(players, idle):
            time.sleep(SECONDS)
        prepared, calls, logins = (new - old for new, old in zip((*ours.calls(), ours.logins(kind.title)), before))
        obstacles = Obstacles(ours)
        with counting([ours], profiled):
            play_round([obstacles if player is ours else player for player in players], last, kind.rate)
    rest = without_delay(*profiled[ours.name], *idle[ours.name])[SERVER] - sum(texts.total() for texts in obstacles.seconds.values())
    return {"cells": {name: [without_delay(row, *idle[name]) for row in rows] for name, rows in cells.items()},
            "requests": size, "rate": size / median(cells, ours.name, ELAPSED), "planning": planning,
            "prepared": prepared / calls, "statements": calls / rounds / size, "logins": logins / rounds / size,
            "idle": median(idle, ours.name, SERVER) / median(idle, ours.name, ELAPSED),
            "obstacles": {**obstacles.seconds, "checks, background and ends of sessions": {"": rest}}}


def median(cells, name, column):
    return statistics.median(row[column] for row in cells[name])


def print_ratios(title, unit, rows, column, pairs):
    """Prints the milliseconds of the first pair's second target, and the ratio of each pair. `rows`: cells and their divisor."""
    base = pairs[0][1]
    print_head(title, "application", f"{base}, ms{unit}", *(f"{name} to {other}" for name, other in pairs))
    ratios = [[quotient(cells, name, other, column) for name, other in pairs] for cells, _ in rows.values()]
    for (site, (cells, count)), own in zip(rows.items(), ratios):
        print_row(site, f"{median(cells, base, column) * 1000 / count:.2f}", *(f"{value:.2f}" for value in own))
    if unit:
        print_row("geometric mean", "", *(f"{statistics.geometric_mean(values):.2f}" for values in zip(*ratios)))


def print_sites(results, names):
    rows, ours = {site: (found["cells"], found["requests"]) for site, found in results.items()}, names[2:-1]
    print_ratios("server CPU, checks included", " per request", rows, SERVER,
                 [*((name, "direct") for name in names[1:]), *((name, "pgbouncer") for name in names[2:])])
    print_ratios("CPU of the pooler", " per request", rows, POOLER, [(name, "pgbouncer") for name in ours])
    print_head("planning, ms per request", "application", *names[:-1])
    for site, found in results.items():
        print_row(site, *(f"{found['planning'][name] * 1000 / found['requests']:.2f}" for name in names[:-1]))
    print_head("traffic of pgbalancer", "application", "requests per second", "statements per request", "prepared",
               "server logins per request", "idle server, ms per second")
    for site, found in results.items():
        print_row(site, f"{found['rate']:.1f} of {found['requests'] // SECONDS}", f"{found['statements']:.0f}",
                  f"{found['prepared']:.0%}", f"{found['logins']:.2f}", f"{found['idle'] * 1000:.0f}")
    print_head("obstacles of preparation, by server CPU behind pgbalancer", "application", "shares")
    for site, found in results.items():
        seconds = collections.Counter({name: sum(texts.values()) for name, texts in found["obstacles"].items()})
        shares = [(name, own / seconds.total()) for name, own in seconds.most_common()]
        print_row(site, "; ".join(f"{name} {share:.0%}" for name, share in shares if share >= 0.01))


def sites(options, targets):
    if options.rounds > MAX_ROUNDS:
        raise SystemExit(f"a recording has only {MAX_ROUNDS} rounds")
    with with_servers(options, targets, "direct", "pgbouncer", "earlier", "pgbalancer", "floor") as targets:
        results = {kind.title: measure_site(kind, targets, options.rounds) for kind in selected(options, SITES)}
    print_sites(results, list(targets))
    return results


def migrations(options, targets):
    """Each round has a new database and a new pooler. Its time ends a second after the last statement."""
    results = {}
    with with_servers(options, targets, "direct", "earlier", "pgbalancer") as targets:
        for kind in selected(options, [*SITES, Fixture]):
            steps, cells = recording(kind, targets["direct"])[0], results.setdefault(kind.title, {})
            for target in list(targets.values()) * options.rounds:
                with target.started(kind.title), counting([target], cells):
                    target.play(steps)
                    time.sleep(1)
    print_ratios("server CPU of migrations, checks included", "", {site: (cells, 1) for site, cells in results.items()}, SERVER,
                 [(name, "direct") for name in list(targets)[1:]])
    return results


PARTS = {"sites": sites, "migrations": migrations}
