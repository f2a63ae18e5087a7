"""Measures what pgbalancer's knowledge of the catalog costs, with the schema in tests/data/grown.

Server CPU is that of all processes of a primary and a standby, so it includes all work in the background. For this
reason only one program runs at a time, and without health checks.
"""
import contextlib
import pathlib
import statistics
import subprocess
import time

from accounts import cpu, memory
from servers import Servers
from targets import Targets

HERE = pathlib.Path(__file__).parent
SCHEMA = HERE.parent / "data" / "grown"
# Seconds. A cost includes the time after its statements, in which the schema cache may be renewed.
AFTERMATH, AFTERMATH_OF_LOAD, WATCH_TIME = 1, 5, 12
NAMES = ("direct", "pgbalancer", "earlier")
ROWS = {
    "cold": "first read after the start, server ms",
    "first": "first read of another tenant, server ms",
    "ddl": "unrelated DDL and such a read, server ms",
    "watch_server": "watching, % of a core: servers",
    "watch_own": "watching, % of a core: pgbalancer",
    "memory": "memory of the model, MiB",
    "django": "Django's migrations, server ms",
}


class Programs(Targets):
    def command(self, name, port, clients, nodes=None):
        # The weight makes all programs read on the same node. Each check would start server processes.
        self.more = ["profile = recommended", "rest_api_enabled = off", "backend_weight0 = 0", "health_check_period = 0"]
        program = self.earlier if name == "earlier" else self.program
        return [program, "-n", "-D", "-f", self.pool_conf(name, port, self.servers.ports, [])]


@contextlib.contextmanager
def dialogue(command):
    """Starts a program; yields a function that sends it a text and waits for a line."""
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        def ask(text, answer):
            print(text, end="", file=process.stdin, flush=True)
            if f"{answer}\n" not in iter(process.stdout.readline, ""):
                raise RuntimeError(f"{command[0]} has failed")
        yield ask


@contextlib.contextmanager
def session(servers, port, database):
    """Yields a function that runs statements. The session stays open: the CPU time of ended processes is coarse."""
    with dialogue([f"{servers.bin}/psql", "-XqAt", "-v", "ON_ERROR_STOP=1", *servers.at(port), database]) as ask:
        ask("\\echo done\n", "done")
        yield lambda sql: ask(f"{sql};\n\\echo done\n", "done")


def create_schema(servers, tenants):
    servers.sql(servers.ports[0], "CREATE DATABASE grown")
    with session(servers, servers.ports[0], "grown") as run:
        run((SCHEMA / "shared.sql").read_text())
        for number in range(1, tenants + 1):
            run((SCHEMA / "tenant.sql").read_text().replace(":tenant", f"tenant_{number}"))
        run("VACUUM ANALYZE; CHECKPOINT")
    servers.catch_up()


def cost(servers, work, aftermath=AFTERMATH):
    """Returns the server CPU of some work in milliseconds."""
    before = cpu(servers.pids())
    work()
    time.sleep(aftermath)
    return (cpu(servers.pids()) - before) * 1000


def shares(servers, roots, run, sql, seconds):
    """Runs a statement each second; returns the percent of a core that the servers and the program use."""
    groups = [servers.pids(), roots]
    before, start = [cpu(group) for group in groups], time.monotonic()
    for _ in range(seconds):
        run(sql)
        time.sleep(1)
    return [(cpu(group) - spent) / (time.monotonic() - start) * 100 for group, spent in zip(groups, before)]


def reads(options, servers, name, port, roots):
    tenants = iter(range(1, options.tenants + 1))

    def first_read():
        return f"SET search_path = tenant_{next(tenants)}; SELECT * FROM orders"

    found = {}
    if roots:
        idle = shares(servers, roots, lambda _: None, "", WATCH_TIME // 3)
    size = memory(roots)
    with contextlib.ExitStack() as stack:
        # The login may start the load.
        before = cpu(servers.pids())
        run = stack.enter_context(session(servers, port, "grown"))
        known = first_read()
        run(known)
        time.sleep(AFTERMATH_OF_LOAD if roots else AFTERMATH)
        found["cold"] = (cpu(servers.pids()) - before) * 1000
        if roots:
            busy = shares(servers, roots, run, known, WATCH_TIME)
            found["watch_server"], found["watch_own"] = (more - less for more, less in zip(busy, idle))
            # Each worker may have a copy of the schema cache.
            for _ in range(16):
                stack.enter_context(session(servers, port, "grown"))(known)
            found["memory"] = (memory(roots) - size) / 1024
        for row, before_read in (("first", ""), ("ddl", "CREATE TABLE public.{}_{} (n int);")):
            texts = [before_read.format(name, number) + first_read() for number in range(options.rounds)]
            found[row] = statistics.median(cost(servers, lambda: run(text)) for text in texts)
    return found


def migrations(options, servers, port, database):
    servers.sql(servers.ports[0], f"CREATE DATABASE {database}")
    servers.catch_up()
    with dialogue([options.python, str(HERE / "django_migrations.py"), str(port), database]) as ask:
        ask("", "ready")
        return cost(servers, lambda: ask("\n", "done"))


def measure(options, targets):
    """Returns the figures of `ROWS` for each program."""
    found = {name: {} for name in NAMES if name != "earlier" or targets.earlier}
    with Servers(options.bin, options.cluster, scale=1, standbys=1, settings=["max_connections = 300"]) as servers:
        programs = Programs(servers, targets.program, targets.earlier)
        costs = {name: [] for name in found}
        for number in range(options.rounds):
            for name in found:
                with programs.running(name, 1) as ((port,), _):
                    costs[name].append(migrations(options, servers, port, f"{name}_{number}"))
        create_schema(servers, options.tenants)
        for name in found:
            with programs.running(name, 1) as ((port,), roots):
                found[name] = reads(options, servers, name, port, roots) | {"django": statistics.median(costs[name])}
    return found


def table(found, tenants):
    lines = [f"\n### catalog, {tenants} tenant schemas\n", f"| | {' | '.join(found)} |", "|---" * (len(found) + 1) + "|"]
    for row, title in ROWS.items():
        lines.append(f"| {title} | " + " | ".join(f"{of[row]:.2f}" if row in of else "–" for of in found.values()) + " |")
    if "earlier" in found:
        factor = found["earlier"]["ddl"] / found["pgbalancer"]["ddl"]
        lines.append(f"\nFor the DDL and its read, the earlier program needs {factor:.1f} times the server CPU.")
    return "\n".join(lines)


def reached(found):
    """Returns rows for the table of targets."""
    own = found["pgbalancer"]
    figures = [("watching the catalog, % of a core", 1, own["watch_server"] + own["watch_own"]),
               ("Django's migrations, server CPU to direct", 1.3, own["django"] / found["direct"]["django"])]
    return [(what, f"≤ {limit}", f"{value:.2f}", value <= limit) for what, limit, value in figures]
