"""Runs applications through pgbalancer and directly on the primary, during the same maintenance.

Both sides run at the same time, in their own databases of one cluster. So they meet the same restarts and the same load.
The wait of an operation is its longest time without a success. At a restart, that is the time until its first success.
"""

import argparse
import collections
import contextlib
import itertools
import json
import os
import pathlib
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import psycopg

parser = argparse.ArgumentParser()
parser.add_argument("installed", type=pathlib.Path)
parser.add_argument("--node-ports", nargs=3)
ARGUMENTS = parser.parse_args()
PRIMARY, *STANDBYS = ARGUMENTS.node_ports
HERE = pathlib.Path(__file__).parent

MAX_EXTRA_WAIT = 2
# How long a lock or a long reader stays. An operation that waits for its end exceeds the limit.
HOLD = 5
DEADLINE = 60
ROW = "{:28}{:>8}{:>12}{:>10}{:>12}  {}"
UNREPEATABLE = "shop report"
QUEUES = ("procrastinate", "chancy", "graphile-worker", "pg-boss")
OPERATIONS = [
    *(f"shop {name}" for name in ("page", "recent_events", "order", "report", "price", "basket", "export")),
    *(f"{queue} {name}" for queue in QUEUES for name in ("enqueue", "job")),
]
# A client gets one of these by chance when its connection is lost, depending on what it is doing at that moment.
CONNECTION_LOST = (
    *("08", "57P01", "57P03", "ECONN", "EPIPE", "Connection", "ConnectorException", "InterfaceError", "OperationalError"),
    # These come without a SQLSTATE.
    *("Error:", "HTTPError", "psycopg", "chancy"),
)
SCHEMA = """
CREATE TABLE shop_article (id int PRIMARY KEY, price int);
INSERT INTO shop_article SELECT id, id FROM generate_series(1, 100) id;
CREATE TABLE shop_order (id serial PRIMARY KEY, amount int);
CREATE TABLE shop_discount (id int);
CREATE TABLE shop_event (id int, month int, article_id int, PRIMARY KEY (month, id)) PARTITION BY LIST (month);
CREATE TABLE month_1 PARTITION OF shop_event FOR VALUES IN (1);
CREATE TABLE month_2 PARTITION OF shop_event FOR VALUES IN (2);
CREATE TABLE month_3 PARTITION OF shop_event FOR VALUES IN (3);
CREATE TABLE month_4 PARTITION OF shop_event FOR VALUES IN (4);
INSERT INTO shop_event SELECT id, month, id FROM generate_series(1, 100) id, generate_series(1, 4) month;
"""


def show(text):
    print(text, file=sys.stderr)


def connect(port, database="postgres"):
    return psycopg.connect(port=port, dbname=database, autocommit=True, prepare_threshold=None)


def value(session, query):
    return session.execute(query).fetchone()[0]


def wait_until(what, condition):
    deadline = time.monotonic() + DEADLINE
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited in vain for {what}")
        time.sleep(0.1)


class Side:
    """The applications that use one port, and their results."""

    def __init__(self, name, port):
        self.name, self.port = name, port
        # The writes of the queues would keep the reads of their database from a standby that lags.
        self.shop, self.jobs = self.databases = f"{name}_shop", f"{name}_jobs"
        self.successes = collections.defaultdict(list)
        self.errors = []

    def start(self, cleanup):
        with connect(self.port) as session:
            for database in self.databases:
                session.execute(f"CREATE DATABASE {database}")
        self.sql(SCHEMA)
        python = sys.executable
        for name, database, *command in (
            ("shop", self.shop, python, "shop.py"),
            *((queue, self.jobs, python, "queues.py", queue) for queue in QUEUES[:2]),
            *((queue, self.jobs, "node", "queues.js", queue) for queue in QUEUES[2:]),
        ):
            process = self.spawn(database, command, stdout=subprocess.PIPE, start_new_session=True)
            cleanup.callback(os.killpg, process.pid, signal.SIGKILL)
            threading.Thread(target=self.record, args=(name, process.stdout), daemon=True).start()

    def spawn(self, database, command, **options):
        environment = os.environ | {"PGPORT": self.port, "PGDATABASE": database}
        return subprocess.Popen(command, cwd=HERE, env=environment, stdin=subprocess.DEVNULL, **options)

    def record(self, application, lines):
        for operation, error in map(json.loads, lines):
            if error:
                self.errors.append((f"{application} {operation}", error))
            else:
                self.successes[f"{application} {operation}"].append(time.monotonic())

    def sql(self, *statements):
        with connect(self.port, self.shop) as session:
            for statement in statements:
                session.execute(statement)

    def on_used_tables(self, command):
        used = "SELECT relid::regclass::text FROM pg_stat_user_tables WHERE pg_relation_size(relid) > 0 ORDER BY 1"
        for database in self.databases:
            with connect(PRIMARY, database) as primary, connect(self.port, database) as session:
                for (table,) in primary.execute(used):
                    session.execute(f"{command} {table}")

    def wait_for_successes(self, since):
        """Waits for three successes of each operation, since a pool may still have a broken connection after the first."""
        for name in OPERATIONS:
            wait_until(f"{name} ({self.name})", lambda: sum(at > since for at in self.successes[name][-3:]) == 3)

    def longest_wait(self, operation, since):
        return max(end - start for start, end in itertools.pairwise(self.successes[operation]) if end > since)


DIRECT, BALANCED = SIDES = Side("direct", PRIMARY), Side("pgbalancer", os.environ["PGPORT"])


def on_both(work):
    with ThreadPoolExecutor() as threads:
        list(threads.map(work, SIDES))


def sql(*statements):
    return lambda: on_both(lambda side: side.sql(*statements))


def on_used_tables(command):
    return lambda: on_both(lambda side: side.on_used_tables(command))


def wait_for_reads_on_standbys():
    """Waits until all standbys are attached, and one of them serves the shop. Otherwise a step would prove nothing."""
    with connect(BALANCED.port) as session:
        wait_until("attached standbys", lambda: all("down" not in node for node in session.execute("SHOW POOL_NODES")))
    recent = f"""SELECT count(*) FROM pg_stat_activity
        WHERE datname = '{BALANCED.shop}' AND query ~ 'shop_article' AND query_start > now() - interval '0.2 s'"""
    with connect(STANDBYS[0]) as one, connect(STANDBYS[1]) as other:
        wait_until("reads on a standby", lambda: value(one, recent) or value(other, recent))


def vacuum_beside_long_readers():
    """Truncates the empty end of a table, as autovacuum does. The readers block the replay of its exclusive lock."""
    sql("INSERT INTO shop_article SELECT generate_series(101, 5000)", "DELETE FROM shop_article WHERE id > 100")()
    with contextlib.ExitStack() as sessions:
        primaries = [sessions.enter_context(connect(PRIMARY, side.shop)) for side in SIDES]
        readers = [sessions.enter_context(connect(port, BALANCED.shop)) for port in STANDBYS]
        for primary in primaries:

            def is_clean():
                primary.execute("VACUUM (TRUNCATE off) shop_article")
                return value(primary, "SELECT relallvisible = relpages FROM pg_class WHERE relname = 'shop_article'")

            wait_until("the removal of dead rows", is_clean)
        wait_for_reads_on_standbys()
        for reader in readers:
            reader.execute("BEGIN; SELECT count(*) FROM shop_article")
        for primary in primaries:
            primary.execute("VACUUM shop_article")
        for reader in readers:
            wait_until("a blocked replay", lambda: value(reader, "SELECT count(*) FROM pg_locks WHERE NOT granted"))
        time.sleep(HOLD)


def migrate(side):
    assert side.spawn(side.shop, [sys.executable, "shop.py", "migrate"]).wait() == 0


def end_listeners():
    with connect(PRIMARY) as session:
        listeners = "query ~* '^\\s*listen' OR application_name = 'pgbalancer listener'"
        ended = f"SELECT datname, pg_terminate_backend(pid) FROM pg_stat_activity WHERE {listeners}"
        assert {database for database, _ in session.execute(ended)} >= {side.jobs for side in SIDES}


def restart(node):
    for request in ("stop", "start"):
        print(request, node, flush=True)
        assert input() == "done"
        time.sleep(1)


Step = collections.namedtuple("Step", "name run ends_connections", defaults=[False])
STEPS = [
    Step("ANALYZE", on_used_tables("ANALYZE")),
    Step("VACUUM beside long readers", vacuum_beside_long_readers),
    Step("lock on an old month", sql("BEGIN", "LOCK month_1", f"SELECT pg_sleep({HOLD})", "COMMIT")),
    Step("VACUUM FULL", on_used_tables("VACUUM FULL")),
    Step("TRUNCATE", sql("INSERT INTO shop_discount VALUES (1)", "TRUNCATE shop_discount", "TRUNCATE month_1")),
    Step("ATTACH", sql("CREATE TABLE month_5 (LIKE shop_event)", "ALTER TABLE shop_event ATTACH PARTITION month_5 FOR VALUES IN (5)")),
    Step("DETACH", sql("ALTER TABLE shop_event DETACH PARTITION month_1", "DROP TABLE month_1")),
    Step("DETACH CONCURRENTLY", sql("ALTER TABLE shop_event DETACH PARTITION month_2 CONCURRENTLY", "DROP TABLE month_2")),
    Step("CREATE INDEX CONCURRENTLY", sql("CREATE INDEX CONCURRENTLY prices ON shop_article (id, price)")),
    Step("REINDEX", sql("REINDEX INDEX prices", "REINDEX TABLE shop_event")),
    Step("DROP INDEX CONCURRENTLY", sql("DROP INDEX CONCURRENTLY prices")),
    Step("REINDEX CONCURRENTLY", on_used_tables("REINDEX TABLE CONCURRENTLY")),
    Step("migrations", lambda: on_both(migrate)),
    Step("restart of standby 1", lambda: restart(1)),
    Step("restart of standby 2", lambda: restart(2)),
    Step("end of the listeners", end_listeners, ends_connections=True),
    Step("restart of the primary", lambda: restart(0), ends_connections=True),
]


def further_errors(step, direct, balanced):
    """Returns the errors that an application has got only through pgbalancer."""

    def kind(operation, error):
        return operation.split()[0], error.split(":")[0]

    usual = {kind(*error) for error in direct}
    further = [error for error in balanced if kind(*error) not in usual]
    if step.ends_connections:
        further = [(operation, error) for operation, error in further if not error.startswith(CONNECTION_LOST)]
    for operation, error in further:
        if operation == UNREPEATABLE and error.startswith(("40001", "08006")):
            further.remove((operation, error))
            break
    return further


def compare(step):
    """Runs a step, prints its row and its faults, and returns whether it has passed."""
    start = time.monotonic()
    wait_for_reads_on_standbys()
    step.run()
    end = time.monotonic()
    on_both(lambda side: side.wait_for_successes(end))
    errors = [side.errors for side in SIDES]
    DIRECT.errors, BALANCED.errors = [], []
    waits = {name: [side.longest_wait(name, start) for side in SIDES] for name in OPERATIONS}
    extra = {name: balanced - direct for name, (direct, balanced) in waits.items()}
    worst = max(extra, key=extra.get)
    show(ROW.format(step.name, *map(len, errors), *(f"{wait:.1f} s" for wait in waits[worst]), worst))
    faults = [f"{name}: waits {wait:.1f} s longer" for name, wait in extra.items() if wait > MAX_EXTRA_WAIT]
    faults += [f"{name}: {error}" for name, error in further_errors(step, *errors)]
    for fault, count in collections.Counter(faults).items():
        show(f"    FAULT ({count}x) {fault}")
    return not faults


def main():
    # The time limit of the test must also end the applications.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with contextlib.ExitStack() as cleanup:
        try:
            for side in SIDES:
                side.start(cleanup)
            on_both(lambda side: side.wait_for_successes(0))
            show(f"{'':28}{'errors':>20}{'longest wait':>22}")
            show(ROW.format("step", *(side.name for side in SIDES * 2), "operation with the largest difference"))
            return all([compare(step) for step in STEPS])
        except Exception:
            for side in SIDES:
                show(f"last errors ({side.name}): {side.errors[-20:]}")
            raise


sys.exit(not main())
