"""Measures requests through the pools of real drivers and ORMs, with their defaults: one user, no TLS, no fsync.

Each target has its own servers, 1 ms behind the pooler. pgbouncer uses one server, since it does not balance reads.

The last table names each request that needs more round trips or more server CPU than behind pgbouncer. Round trips "in sequence" are those
of the median request, which waits for them one after the other. Overlapping ones count once, and those in the database `postgres` not at all.
"Server CPU" is the time of the open sessions of clients; the next column adds health checks, polls of the catalog, replication and ended
sessions. A second pair of servers has `read_after_write` and `monotonic_reads` off. The difference is the cost of the standby's position.

A program in stack_clients gets the title of its stack as an argument, and STATEMENTS and PORTS in its environment. It keeps a pool for
each port. For each line "PORT KIND KEY EMAIL" it runs a request, and prints the number of rows that it has read. The kind `reads`
reads by a number, by a text and by a list; `write` adds an UPDATE after the first read. ORMs write their own SQL.
Only psycopg runs the kinds `lock` (an advisory lock and its release), `ties` (a limit without a unique order) and
`allow_ties` (the same with that rule).
"""
import concurrent.futures
import contextlib
import dataclasses
import itertools
import os
import pathlib
import select
import statistics
import subprocess
import time

from accounts import cpu_of
from applications import print_head, print_row, selected
from replays import POOLER, SERVER, Target, counting, median
from report import quotient
from servers import SECRET, Servers
from sites import USER
from traffic import TIME_LIMIT
from waits import relay_counts

CLIENTS = pathlib.Path(__file__).resolve().with_name("stack_clients")
# A standby refuses to restart with fewer connections than scripts/cluster has given its primary.
SETTINGS = ["ssl = off", "max_connections = 300"]
DATABASE, ACCOUNTS = "stacks", 2000
SCHEMA = f"""SET ROLE {USER};
CREATE TABLE branches (id int PRIMARY KEY, name text NOT NULL);
CREATE TABLE accounts (id int PRIMARY KEY, branch_id int NOT NULL REFERENCES branches, email text NOT NULL UNIQUE, balance int NOT NULL);
INSERT INTO branches SELECT g, 'Branch ' || g FROM generate_series(0, {ACCOUNTS}) g;
INSERT INTO accounts SELECT g, g % 200, g || '@example.org', g % 7 FROM generate_series(0, {ACCOUNTS} + 1) g;
CREATE INDEX ON accounts (branch_id)"""
JOIN = "SELECT a.id, a.email, a.balance, b.name FROM accounts a JOIN branches b ON b.id = a.branch_id"
STATEMENTS = {
    "BY_NUMBER": f"{JOIN} WHERE a.id = $1",
    "BY_TEXT": "SELECT id, email, balance FROM accounts WHERE email = $1",
    "BY_LIST": "SELECT id, email, balance FROM accounts WHERE id = ANY($1)",
    "WRITE": "UPDATE accounts SET balance = balance + 1 WHERE id = $1",
    "LOCK": "SELECT pg_advisory_lock($1)",
    "UNLOCK": "SELECT pg_advisory_unlock($1)",
    "TIES": f"{JOIN} WHERE a.branch_id = $1 ORDER BY balance LIMIT 5",
    "ALLOW_TIES": f"{JOIN} WHERE a.branch_id = $1 ORDER BY a.balance LIMIT 5",
}
# The kinds of requests, with the rows that they read.
ROWS = {"reads": 5, "write": 5, "lock": 2, "ties": 5, "allow_ties": 5}
# The targets, with their standbys and parameters. The last one shows the cost of the standby's position, by not asking for it.
PEER, ONE, TWO, STALE = "pgbouncer", "1 server", "2 servers", "2, without positions"
TARGETS = {PEER: (0, []), ONE: (0, []), TWO: (1, []), STALE: (1, ["read_after_write=off", "monotonic_reads=off"])}
# Requests of the warm-up. Each of the four connections of psycopg's pool needs about 15 until the server keeps its plans.
WARM_UP = 120
# Requests of a round, for each of --seconds.
ROUND = 15
# Columns of a round, behind those of `counting`. All columns are per request.
SESSIONS, WAIT, IN_SEQUENCE, ROUND_TRIPS, ON_STANDBY = range(3, 8)
# Goals for the server CPU to that of pgbouncer: of each stack, of an advisory lock, and the mean of the stacks that prepare nothing.
MAX_CPU, MAX_LOCK_CPU, MAX_MEAN_CPU = 1.1, 1.5, 0.65
# The plan of `ties` is withheld for correctness, so its cost is only reported.
MAX_CPU_OF_KIND = {"lock": MAX_LOCK_CPU, "ties": None}


@dataclasses.dataclass
class Stack:
    """`prepares`: the stack names its statements, so pgbouncer keeps their plans."""
    title: str
    language: str
    prepares: bool
    kinds: tuple = ("reads", "write")


STACKS = [
    Stack("asyncpg", "python", prepares=True),
    Stack("psycopg", "python", prepares=True),
    # A session ends with ROLLBACK, at which psycopg forgets its statements.
    Stack("SQLAlchemy", "python", prepares=False),
    Stack("SQLAlchemy, pool_pre_ping", "python", prepares=False),
    Stack("SQLAlchemy, psycopg2, pool_pre_ping", "python", prepares=False),
    Stack("Django", "python", prepares=False),
    Stack("Django, pool", "python", prepares=False),
    Stack("node-postgres", "node", prepares=False),
    Stack("postgres.js", "node", prepares=True),
    Stack("postgres.js, prepare: false", "node", prepares=False),
    Stack("TypeORM", "node", prepares=False),
    Stack("pgx", "go", prepares=True),
    Stack("HikariCP", "java", prepares=True),
    Stack("Rails", "ruby", prepares=True),
    Stack("PDO", "php", prepares=True),
    Stack("psycopg, autocommit", "python", prepares=True, kinds=("lock", "ties", "allow_ties")),
]


def command(language, installed):
    """Returns the command that runs the program of a language. `installed`: the directory of `scripts/need`."""
    def search_path(*patterns):
        return ":".join(str(path) for pattern in patterns for path in (installed / "suites/interpreters/usr").glob(pattern))

    own, go = installed / "stacks", installed / "suites/go"
    if language == "go":
        subprocess.run(["env", f"GOPATH={go}/usr/share/gocode", f"GOCACHE={go}/cache", "GO111MODULE=off", "CGO_ENABLED=0",
                        go / "usr/bin/go", "build", "-o", own / "pgx", CLIENTS / "client.go"], check=True)
    jars = ":".join(f"{own}/java/usr/share/java/{name}.jar" for name in ("HikariCP", "postgresql", "slf4j-api", "slf4j-nop"))
    return {
        "python": [own / "venv/bin/python", CLIENTS / "client.py"],
        "node": ["env", f"NODE_PATH={own}/node/node_modules", "node", CLIENTS / "client.js"],
        "go": [own / "pgx"],
        # The optimising compiler would take a core during the rounds.
        "java": ["java", "-XX:TieredStopAtLevel=1", "-cp", jars, CLIENTS / "Client.java"],
        "ruby": ["env", "RUBYLIB=" + search_path("lib/ruby/vendor_ruby", "lib/*/ruby/vendor_ruby/3*", "lib/ruby/3*", "lib/*/ruby/3*"),
                 "GEM_PATH=" + search_path("share/rubygems-integration/*", "lib/*/rubygems-integration/*", "lib/ruby/gems/*"),
                 installed / "suites/bin/ruby", CLIENTS / "client.rb"],
        "php": [installed / "suites/bin/php8.4", "-n", "-d", "extension_dir=" + search_path("lib/php/2*"), "-d", "extension=pdo",
                "-d", "extension=pdo_pgsql", CLIENTS / "client.php"],
    }[language]


@contextlib.contextmanager
def started(name, options, targets):
    """Yields a target whose servers have the tables."""
    standbys, parameters = TARGETS[name]
    with Servers(options.bin, options.cluster, 1, standbys, SETTINGS) as servers, contextlib.ExitStack() as running:
        target = Target(name, options, servers, targets)
        target.more, target.keys = parameters, itertools.cycle(range(0, ACCOUNTS, 7))
        target.sql(f"CREATE DATABASE {DATABASE} OWNER {USER}")
        target.sql(f"ALTER ROLE postgres PASSWORD '{SECRET}'")
        target.sql(SCHEMA, DATABASE)
        target.sql("VACUUM ANALYZE", DATABASE)
        servers.catch_up()
        relays = [running.enter_context(target.running("delay", 0, [node]))[0][0] for node in target.nodes]
        (target.port,), target.roots = running.enter_context(target.running(name, 0, relays))
        if name != PEER:
            servers.sql(target.port, f"PGPOOL RULE 'ties' STATEMENT '{STATEMENTS['ALLOW_TIES']}' ALLOW_TIES", f"dbname=postgres password={SECRET}")
        yield target


def catalog_sessions(target):
    """Returns the server processes that poll the catalog. Like health checks, they cost by time and not by request."""
    return {pid.decode() for pid in target.sql("SELECT pid FROM pg_stat_activity WHERE application_name = 'pgbalancer catalog'")}


def sessions_cpu(postmaster, excluded):
    """Returns the CPU seconds of each session in the database. Health checks use another one."""
    found = []
    for pid in pathlib.Path(f"/proc/{postmaster}/task/{postmaster}/children").read_text().split():
        with contextlib.suppress(OSError):  # The process has ended.
            if pid not in excluded and f" {DATABASE} " in pathlib.Path(f"/proc/{pid}/cmdline").read_text():
                found.append(pid)
    return cpu_of(found)


def request(program, target, kind):
    """Runs a request. Returns its seconds, and its round trips in sequence."""
    key, (_, before), begin = next(target.keys), relay_counts(target), time.monotonic()
    program.stdin.write(f"{target.port} {kind} {key} {key}@example.org\n")
    answer = program.stdout.readline() if select.select([program.stdout], [], [], TIME_LIMIT)[0] else None
    if answer != f"{ROWS[kind]}\n":
        raise RuntimeError(f"{program.args[-1]}, {kind}, {target.name}: expected {ROWS[kind]} rows, got {answer!r}")
    return time.monotonic() - begin, relay_counts(target)[1] - before


def play_round(program, target, kind, count, excluded=()):
    """Returns the columns from SESSIONS on."""
    before, (trips, _) = {pid: sessions_cpu(pid, excluded) for pid in target.servers.pids()}, relay_counts(target)
    waits, in_sequence = zip(*(request(program, target, kind) for _ in range(count)))
    used = [sum(seconds - old.get(pid, 0) for pid, seconds in sessions_cpu(postmaster, excluded).items())
            for postmaster, old in before.items()]
    # The median leaves out the requests that have met a poll of the catalog.
    return [sum(used) / count, statistics.mean(waits), statistics.median_high(in_sequence), (relay_counts(target)[0] - trips) / count,
            sum(used[1:]) / sum(used)]


def obstacles(before, after):
    """Returns the main reason of each read that was mostly not prepared between two reports."""
    def of_reads(report):
        return {row["text"]: (row["calls"], row["not_prepared"]["calls"], row["not_prepared"]["name"])
                for row in report["statements"] if row["not_prepared"]}

    old, found = of_reads(before), {}
    for text, (calls, unprepared, reason) in of_reads(after).items():
        old_calls, old_unprepared, _ = old.get(text, (0, 0, None))
        if reason != "statement" and unprepared - old_unprepared > (calls - old_calls) / 2:
            found[text] = reason
    return found


def measure_kind(program, targets, kind, options):
    players, cells, count = list(targets.values()), {}, ROUND * options.seconds
    for target in players:
        play_round(program, target, kind, WARM_UP)
    polling = {pid for target in players for pid in catalog_sessions(target)}
    before = targets[ONE].report("statements")
    for _ in range(options.rounds):
        # No target always has the same place in the turns.
        players.append(players.pop(0))
        with counting(players, cells):
            rows = {target.name: play_round(program, target, kind, count, polling) for target in players}
        for name, row in rows.items():
            cells[name][-1] = [*(total / count for total in cells[name][-1]), *row]
    # The report has no reasons for the statements that a client has prepared.
    reasons = {STATEMENTS["TIES"]: "ties"} if kind == "ties" else obstacles(before, targets[ONE].report("statements"))
    return {"cells": cells, "obstacles": reasons}


@contextlib.contextmanager
def client(stack, targets, installed):
    environment = {**os.environ, **STATEMENTS, "PORTS": " ".join(str(target.port) for target in targets.values()),
                   "PGHOST": "127.0.0.1", "PGDATABASE": DATABASE, "PGUSER": USER, "PGPASSWORD": SECRET}
    with subprocess.Popen([*command(stack.language, installed), stack.title], env=environment, stdin=subprocess.PIPE,
                          stdout=subprocess.PIPE, text=True, bufsize=1) as program:
        try:
            yield program
        finally:
            program.kill()


def values(cells, column, form, names=TARGETS):
    return " / ".join(format(median(cells, name, column), form) for name in names)


def ratios(cells, column):
    """Returns the milliseconds of pgbouncer, and the ratios of the other targets to them."""
    return f"{median(cells, PEER, column) * 1000:.2f} ms / " + " / ".join(f"{quotient(cells, name, PEER, column):.2f}" for name in (ONE, TWO, STALE))


def print_causes(results):
    print_head("cost of the standby's position per request", "request", "more round trips in sequence", "more round trips",
               "server CPU, ratio", "waiting time, ratio", "share of the standby in the server CPU, with / without")
    for title, found in results.items():
        cells = found["cells"]
        print_row(title, *(f"{median(cells, TWO, column) - median(cells, STALE, column):+.1f}" for column in (IN_SEQUENCE, ROUND_TRIPS)),
                  *(f"{quotient(cells, TWO, STALE, column):.2f}" for column in (SESSIONS, WAIT)), values(cells, ON_STANDBY, ".0%", (TWO, STALE)))
    print_head("reads without a kept plan, with one server", "request", "reasons", "server CPU to pgbouncer")
    for title, found in results.items():
        if found["obstacles"]:
            print_row(title, ", ".join(sorted(found["obstacles"].values())), f"{quotient(found['cells'], ONE, PEER, SESSIONS):.2f}")


def print_goals(results):
    print_head("goals", "target", "more round trips in sequence than pgbouncer", f"over {MAX_CPU} times its server CPU (lock: {MAX_LOCK_CPU})",
               f"geometric mean of the stacks that prepare nothing (at most {MAX_MEAN_CPU})")
    for name in (ONE, TWO, STALE):
        cpu = {title: quotient(found["cells"], name, PEER, SESSIONS) for title, found in results.items()}
        slower = [title for title, found in results.items() if median(found["cells"], name, IN_SEQUENCE) > median(found["cells"], PEER, IN_SEQUENCE)]
        dearer = [f"{title} {cpu[title]:.2f}" for title, found in results.items() if found["max_cpu"] and cpu[title] > found["max_cpu"]]
        unprepared = [cpu[title] for title, found in results.items() if not found["prepares"]]
        print_row(name, "; ".join(slower) or "none", "; ".join(dearer) or "none", f"{statistics.geometric_mean(unprepared):.2f}" if unprepared else "–")


def measure(options, targets):
    subprocess.run([pathlib.Path(options.cluster).with_name("need"), "stacks"], check=True)
    targets.build_floor(["delay"])
    results = {}
    with contextlib.ExitStack() as running:
        with concurrent.futures.ThreadPoolExecutor(len(TARGETS)) as threads:
            targets = dict(zip(TARGETS, threads.map(running.enter_context, [started(name, options, targets) for name in TARGETS])))
        print_head(f"per request: {' / '.join(TARGETS)}", "request", "round trips in sequence", "all round trips, checks included",
                   "server CPU", "with checks and replication", "CPU of the pooler", "waiting time")
        for stack in selected(options, STACKS):
            with client(stack, targets, options.applications.resolve().parent) as program:
                for kind in stack.kinds:
                    title, found = f"{stack.title} ({kind})", measure_kind(program, targets, kind, options)
                    results[title] = {**found, "prepares": stack.prepares, "max_cpu": MAX_CPU_OF_KIND.get(kind, MAX_CPU)}
                    print_row(title, values(found["cells"], IN_SEQUENCE, "g"), values(found["cells"], ROUND_TRIPS, ".1f"),
                              *(ratios(found["cells"], column) for column in (SESSIONS, SERVER, POOLER, WAIT)))
    print_causes(results)
    print_goals(results)
    return results
