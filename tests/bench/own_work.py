"""Measures the sites at which pgbalancer's own queries and logins weigh most, beside pgbouncer and in the steady state.

Each target has its own servers, and all their CPU time counts. Only what they use while nothing happens is subtracted.
"""
import contextlib
import pathlib
import re
import time

from accounts import members, memory, processes
from applications import print_head, print_row
from figures import POOLERS
from replays import ELAPSED, POOLER, SERVER, Target, counting, median
from servers import Servers
from sites import USER
from traffic import Session, bodies, message

SETTINGS = ["ssl = off", "max_connections = 1500", "autovacuum = off", "log_connections = on"]
DATABASES, TABLES, ROLES = 300, 20_000, 1000
TABLE = "CREATE TABLE {} (id serial PRIMARY KEY, name text, amount int)"
READ = "SELECT name FROM items WHERE id = 1"
INSERT = "INSERT INTO items (name, amount) VALUES ('a', 1)"
# Seconds between the requests of one client, and of the longest time for which a schema cache is trusted.
THINKING, MODEL_AGE = 0.02, 11


def connect(port, database="site", user=USER):
    return Session(port, message(b"", f"\0\3\0\0user\0{user}\0database\0{database}\0\0".encode()))


def run(session, *texts):
    for text in texts:
        if errors := bodies(session.run(message(b"Q", text.encode() + b"\0")), b"E"):
            raise RuntimeError(f"{text} has failed: {errors}")


def request(port, *texts, **login):
    with contextlib.closing(connect(port, **login)) as session:
        run(session, *texts)


class Load:
    """A round has `steps` steps, with `pause` seconds after each. The targets take turns at each step."""
    steps, pause, texts = 100, THINKING, ()

    def __init__(self, target):
        self.target, self.port = target, target.client.port
        request(target.nodes[0], TABLE.format("items"))
        self.prepare()
        self.session = target.client.sessions[0] = connect(self.port)

    def prepare(self):
        """Fills the server, without the pooler."""

    def step(self, _number):
        run(self.session, *self.texts)


class Idle(Load):
    title, name, steps, pause = "one idle client, for a second", "idle", 5, 1


class Lastval(Load):
    title, name, texts = "INSERT and `lastval()`", "lastval", (INSERT, "SELECT lastval()")


class Locks(Load):
    title, name, texts = "an advisory lock and its unlock", "locks", ("SELECT pg_advisory_lock(7)", "SELECT pg_advisory_unlock(7)")


class Keys(Load):
    title, name = "an advisory lock with a computed key and its unlock", "keys"
    texts = ("SELECT pg_try_advisory_lock(hashtext('job'))", "SELECT pg_advisory_unlock(hashtext('job'))")


class Resets(Load):
    title, name = "a read and the reset of asyncpg's pool", "resets"
    texts = (READ, "SELECT pg_advisory_unlock_all();\nCLOSE ALL;\nUNLISTEN *;\nRESET ALL;")


class Connects(Load):
    title, name, steps = "a client that connects for each request", "connects", 400

    def step(self, _number):
        request(self.port, READ, "SELECT a.name FROM items a JOIN items b ON b.id = a.amount WHERE a.id = 1", INSERT)


class Roles(Load):
    title, name, pause = f"first login of one of {ROLES:,} roles", "roles", 0

    def prepare(self):
        names = [f"role{number}" for number in range(ROLES)]
        # The server would take 10 ms to check each PASSWORD clause.
        self.target.sql("".join(f"CREATE USER {name};" for name in names) + f"GRANT {USER} TO {','.join(names)};"
                        f"UPDATE pg_authid SET rolpassword = (SELECT rolpassword FROM pg_authid WHERE rolname = '{USER}') WHERE rolname ~ '^role'")

    def step(self, number):
        request(self.port, READ, user=f"role{number}")


class Tenants(Load):
    """Each database gets two requests in the time for which its schema cache is trusted."""
    title, name, steps, pause = f"two reads and a write in one of {DATABASES} databases", "tenants", 2 * DATABASES, MODEL_AGE / DATABASES / 2

    def prepare(self):
        for number in range(DATABASES):
            self.target.sql(f"CREATE DATABASE tenant{number} TEMPLATE site STRATEGY FILE_COPY")

    def step(self, number):
        name, sessions = f"tenant{number % DATABASES}", self.target.client.sessions
        if name not in sessions:
            sessions[name] = connect(self.port, name)
        run(sessions[name], READ, READ, INSERT)


class Tables(Load):
    title, name, steps, pause = f"`ADD COLUMN` and a read, with {TABLES:,} tables", "tables", 4, 0.3

    def prepare(self):
        table = "CREATE TABLE t{} (id int PRIMARY KEY, name varchar(80), amount int)"
        request(self.target.nodes[0], *(";".join(map(table.format, range(at, at + 200))) for at in range(0, TABLES, 200)))
        self.target.sql("VACUUM ANALYZE pg_class, pg_attribute, pg_index, pg_type, pg_constraint", "site")

    def step(self, number):
        run(self.session, f"ALTER TABLE t{number} ADD COLUMN note int", f"TABLE t{number}")


LOADS = [Idle, Lastval, Locks, Keys, Resets, Connects, Tables, Tenants, Roles]


def counters(target):
    """Returns the logins to all servers, and how often the processes of the pooler have slept."""
    logins = sum(log.read_bytes().count(b"connection authorized") for log in target.directory.glob("cluster/node*.log"))
    sleeps = 0
    for pid in members(target.roots, processes()):
        with contextlib.suppress(OSError):  # The process has ended.
            sleeps += int(re.search(r"\nvoluntary_ctxt_switches:\s*(\d+)", pathlib.Path(f"/proc/{pid}/status").read_text())[1])
    return logins, sleeps


def measure_load(kind, targets, rounds):
    """Returns the figures of each target: for one step, but the logins and the memory for a round."""
    cells, idle = {}, {}
    with contextlib.ExitStack() as stack:
        for target in targets:
            stack.enter_context(target.started("site"))
        loads = [kind(target) for target in targets]
        for target in targets:
            target.servers.catch_up()
        # The first round only warms up.
        for first in range(0, (rounds + 1) * kind.steps, kind.steps):
            before = [counters(target) for target in targets]
            with counting(targets, cells):
                for number in range(first, first + kind.steps):
                    loads.append(loads.pop(0))
                    for load in loads:
                        load.step(number)
                    time.sleep(kind.pause)
            for target, old in zip(targets, before):
                cells[target.name][-1] += [*(new - old for new, old in zip(counters(target), old)), memory(target.roots)]
        # The median of the rounds leaves out a rare cost, such as the scan of a large catalog. So it must not be subtracted either,
        # and the quietest of these periods counts.
        for _ in range(3):
            with counting(targets, idle):
                time.sleep(2)
    figures = {}
    for name, rows in cells.items():
        del rows[0]
        server, pooler, elapsed, logins, wake_ups, size = (median(cells, name, column) for column in range(len(rows[0])))
        if kind is not Idle:
            server, pooler = (used - elapsed * min(row[column] / row[ELAPSED] for row in idle[name])
                              for used, column in ((server, SERVER), (pooler, POOLER)))
        figures[name] = {"server_ms": server * 1000 / kind.steps, "own_ms": pooler * 1000 / kind.steps, "logins": logins,
                         "wake_ups": wake_ups / elapsed, "megabytes": size / 1024}
    return figures


def measure(options, targets):
    """--loads selects by texts such as "tenants, 2": the name of a load, and the number of servers."""
    results = {}
    print_head("own work", "load", "servers", "target", "server, ms", "pooler, ms", "logins in a round", "wake-ups a second", "MB")
    for count in (1, 2):
        kinds = [kind for kind in LOADS if re.search(options.loads, f"{kind.name}, {count}")]
        with contextlib.ExitStack() as stack:
            players = []
            for name in ("pgbouncer", "earlier", "pgbalancer"):
                if kinds and (name != "earlier" or options.earlier):
                    players.append(Target(name, options, stack.enter_context(Servers(options.bin, options.cluster, 1, count - 1, SETTINGS)), targets))
                    players[-1].pgbouncer_more += ["auth_type = scram-sha-256", "auth_user = postgres", "auth_dbname = postgres"]
            for kind in kinds:
                figures = measure_load(kind, players, options.rounds)
                results[f"{kind.name}, {count}"] = {"load": kind.title, "servers": count, **{name: figures[name] for name in POOLERS}}
                for name, own in figures.items():
                    print_row(kind.title, count, name, *(f"{value:.2f}" for value in own.values()))
    return results


PARTS = {"own-work": measure}
