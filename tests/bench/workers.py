"""Measures whether the workers share one pool, and whether more workers serve more, with TLS on both sides and SCRAM.

The loads at a limit leave the machine mostly idle. So the targets run at the same time, each with a database of its own,
and their transactions arrive in the same random pattern.

On a machine with few cores, clients and servers use all of them, and a second worker has no effect. To
simulate a larger machine, the kernel's deadline scheduling limits each worker to a small share of a core.
"""
import contextlib
import dataclasses
import os
import pathlib
import re
import statistics
import subprocess
import tempfile
import time

from accounts import cpu, members, processes
from servers import SECRET

HERE = pathlib.Path(__file__).parent
# Targets and their numbers of workers. The first one is the reference.
TARGETS = {"pgbouncer": 1, **{f"sample-file-{count}w-1n": count for count in (1, 2, 8, 16)}}
LIMITED_TARGETS = {"pgbouncer": 1, **{f"sample-file-{count}w-1n": count for count in (1, 4)}}
# Part of the pool that is in use on average.
USE = 0.7
# Seconds in which the pools fill.
WARM_UP = 5
# Size of the pool if another limit is measured.
LARGE_POOL = 100
# With larger limits, all targets together would keep two cores busy, so they run in turn.
MAX_SHARED_SIZE = 20
VISITS = 70

CLIENTS = 64
# CPU time of each limited worker per period, in µs.
RUNTIME, PERIOD = 500, 10000
# Seconds in which limited workers replace the connections that have moved at the start of the load.
LIMITED_WARM_UP = 15

# Loads on a pool of 40: the script, the arguments of pgbench, and the seconds of warm-up.
STEADY_LOADS = {
    "100 reads a second": ("late_read.sql", ["-D", "is_quiet=0", "-c", 32, "-R", 100], 3 * WARM_UP),
    "100 writers": ("write_transaction.sql", ["-c", 100, "-j", 2], WARM_UP + 1),
    "login storm": ("late_read.sql", ["-D", "is_quiet=0", "-C", "-c", 16, "-j", 16], 1),
}
STEADY_TARGETS = ["pgbouncer", "sample-file-2w-1n", "sample-file-8w-1n"]


@dataclasses.dataclass
class Limit:
    """A limit of `size` connections, as a parameter of each pooler. `ours` is empty for a limit of the server."""
    size: int
    ours: str = "default_pool_size"
    theirs: str = "default_pool_size"
    mode: str = "transaction"
    milliseconds: int = 50


LIMITS = {
    **{f"pool of {size}": Limit(size) for size in (5, 20, 40)},
    "max_user_connections = 10": Limit(10, "max_user_connections", "max_user_connections"),
    "max_db_connections = 10": Limit(10, "max_db_connections", "max_db_connections"),
    "backend_max_connections = 10": Limit(10, "backend_max_connections", "max_db_connections"),
    # pgbouncer fails its clients after a refused login, so it gets a pool of that size.
    "CONNECTION LIMIT 10": Limit(10, ""),
    # Each transaction has a login, which costs the clients too much at a higher rate.
    "session pool of 5": Limit(5, mode="session", milliseconds=250),
}


def database_of(name):
    return "for_" + name.replace("-", "_")


@contextlib.contextmanager
def running(targets, name, count, limit):
    """Starts a target with this number of workers; yields its port and its first process."""
    if name == "pgbouncer":
        lines = {"default_pool_size": LARGE_POOL, limit.theirs: limit.size}
    else:
        # Logins that only renew the knowledge about a user do not occur, and need not be counted separately.
        lines = {"default_pool_size": LARGE_POOL, limit.ours: limit.size, "num_init_children": count, "login_cache_ttl": 3600}
    targets.more = targets.pgbouncer_more = [f"{key} = {value}" for key, value in {**lines, "pool_mode": limit.mode}.items() if key]
    with targets.running(name, CLIENTS) as (ports, roots):
        targets.more = targets.pgbouncer_more = []
        assert ports, f"{name} did not start"
        yield ports[0], roots[0]


class Bench:
    """A pgbench process that logs its transactions."""

    def __init__(self, servers, port, database, script, arguments):
        self.directory = tempfile.TemporaryDirectory()
        self.errors = tempfile.TemporaryFile("w+")
        command = [f"{servers.bin}/pgbench", *servers.at(port, "bencher"), "-n", "-f", str(HERE / script), "--random-seed=1",
                   "-l", "--log-prefix", f"{self.directory.name}/log", *map(str, arguments), database]
        self.process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=self.errors, start_new_session=True,
                                        env={**os.environ, "PGPASSWORD": SECRET, "PGSSLMODE": "require"})

    def transactions(self):
        """Waits for the end; returns the end and the latency in ms of each transaction, or nothing after a failure."""
        with self.directory, self.errors:
            if self.process.wait() != 0:
                self.errors.seek(0)
                print(next((line for line in self.errors if "NOTICE" not in line and "random seed" not in line), ""), end="")
                return []
            lines = (line.split() for path in pathlib.Path(self.directory.name).iterdir() for line in path.read_text().splitlines())
            return [(int(line[4]) + int(line[5]) / 1e6, int(line[2]) / 1000) for line in lines]


class Logins:
    """Counts the logins of `bencher` at the primary from now on, including those that a CONNECTION LIMIT refuses."""

    def __init__(self, servers):
        self.path = servers.directory / "cluster" / "node0.log"
        self.start = self.path.stat().st_size

    def count(self, database):
        pattern = rf"connection authorized: user=bencher database={database} (?!application_name=pgbalancer catalog)"
        return len(re.findall(pattern, self.path.read_bytes()[self.start:].decode()))


def connections(servers):
    """Returns the number of server connections by database."""
    rows = servers.value("SELECT datname, count(*) FROM pg_stat_activity WHERE usename = 'bencher' "
                         "AND application_name <> 'pgbalancer catalog' GROUP BY 1")
    return {database: int(count) for database, count in (row.split("|") for row in rows.splitlines())}


def at_limit(servers, targets, group, limit, seconds):
    """Returns for each target of the group the p99 of the wait in ms, the logins after the warm-up and the most connections."""
    for name in list(TARGETS)[1:]:
        servers.sql(servers.ports[0], f"ALTER DATABASE {database_of(name)} CONNECTION LIMIT {-1 if limit.ours else limit.size}")
    clients = max(40, 3 * limit.size)
    arguments = ["-c", clients, "-R", USE * limit.size * 1000 / limit.milliseconds, "-D", f"milliseconds={limit.milliseconds}"]
    # A thread of pgbench waits for each login.
    arguments += ["-C", "-j", clients] if limit.mode == "session" else []
    with contextlib.ExitStack() as stack:
        ports = {name: stack.enter_context(running(targets, name, TARGETS[name], limit))[0] for name in group}

        def start(*more):
            return {name: Bench(servers, port, database_of(name), "held.sql", more) for name, port in ports.items()}

        # Random arrivals would open the last connections of a pool only after the warm-up.
        for bench in start("-c", limit.size, "-j", limit.size, "-t", 1, "-D", "milliseconds=1000").values():
            bench.transactions()
        benches = start(*arguments, "-T", WARM_UP + seconds)
        time.sleep(WARM_UP)
        begin, logins, samples = time.time(), Logins(servers), []
        while time.time() < begin + seconds:
            samples.append(connections(servers))
            time.sleep(1)
        rows = {}
        for name, bench in benches.items():
            waits = [latency - limit.milliseconds for ended, latency in bench.transactions() if ended - latency / 1000 >= begin]
            most = max(sample.get(database_of(name), 0) for sample in samples)
            rows[name] = len(waits) > 1 and (statistics.quantiles(waits, n=100, method="inclusive")[98], logins.count(database_of(name)), most)
        return rows


def visitor(servers, targets):
    """Returns the server logins of each target for sessions in a row, each with a SET and a read."""
    logins, rows = Logins(servers), {}
    for name, count in TARGETS.items():
        servers.sql(servers.ports[0], f"ALTER DATABASE {database_of(name)} CONNECTION LIMIT -1")
        with running(targets, name, count, Limit(40)) as (port, _):
            done = Bench(servers, port, database_of(name), "visitor.sql", ["-C", "-t", VISITS]).transactions()
            rows[name] = logins.count(database_of(name)) if done else None
    return rows


def workers(root):
    """Returns the worker processes: the children with such a title, or the process itself if there are none."""
    titles = {pid: pathlib.Path(f"/proc/{pid}/cmdline").read_text() for pid in members([root], processes())}
    return [pid for pid, title in titles.items() if "wait for connection" in title and "PCP" not in title] or [root]


def limited(servers, targets, name, count, seconds):
    """Returns the reads a second with limited workers. The clients connect, and are idle before their load begins."""
    times = [f"--sched-{what}={value * 1000}" for what, value in (("runtime", RUNTIME), ("deadline", PERIOD), ("period", PERIOD))]
    with running(targets, name, count, Limit(20)) as (port, root):
        its = workers(root)
        assert len(its) == count, f"{name} has {len(its)} workers"
        bench = Bench(servers, port, "bench", "late_read.sql", ["-c", CLIENTS, "-D", "is_quiet=1", "-T", LIMITED_WARM_UP + seconds])
        begin = time.time() + LIMITED_WARM_UP
        # The logins are not limited.
        time.sleep(2)
        for pid in its:
            subprocess.run(["chrt", "--deadline", "--reset-on-fork", *times, "--pid", "0", str(pid)], check=True)
        return sum(begin <= ended < begin + seconds for ended, _ in bench.transactions()) / seconds


def wake_ups(pids):
    texts = (pathlib.Path(f"/proc/{pid}/status").read_text() for pid in pids)
    return sum(int(re.search(r"^voluntary_ctxt_switches:\s*(\d+)", text, re.M)[1]) for text in texts)


def steady(servers, targets, name, load, seconds):
    """Returns the transactions a second, the wake-ups and the CPU ms for each, and the server logins after the warm-up."""
    script, arguments, warm_up = load
    with running(targets, name, TARGETS[name], Limit(40)) as (port, root):
        its = workers(root)
        bench = Bench(servers, port, "bench", script, [*arguments, "-T", warm_up + seconds])
        time.sleep(warm_up)
        used, woken, logins, begin = cpu([root]), wake_ups(its), Logins(servers), time.time()
        time.sleep(seconds)
        end, woken, used, opened = time.time(), wake_ups(its) - woken, cpu([root]) - used, logins.count("bench")
        count = sum(begin <= ended < end for ended, _ in bench.transactions())
        return count and (count / (end - begin), woken / count, 1000 * used / count, opened)


def measure(options, servers, targets):
    """Prints the results of the loads that --loads selects, and returns them."""
    def run(statement, database="postgres"):
        servers.sql(servers.ports[0], statement, database)

    run("ALTER SYSTEM SET log_connections = on")
    run("SELECT pg_reload_conf()")
    for name in TARGETS:
        run(f"CREATE DATABASE {database_of(name)}")
        run("CREATE TABLE t AS SELECT 1 n; GRANT SELECT ON t TO bencher", database_of(name))
    targets.tls, targets.server_sslmode = True, "require"
    results = {"limits": {}}
    print(f"\n### {USE:.0%} of a limit in use\n\n| limit | target | p99 of the wait, ms | server logins | connections |\n"
          "|---|---|---|---|---|")
    for title, limit in LIMITS.items():
        if re.search(options.loads, title):
            rows = results["limits"][title] = {}
            for group in [list(TARGETS)] if limit.size <= MAX_SHARED_SIZE else [[name] for name in TARGETS]:
                rows |= at_limit(servers, targets, group, limit, options.rounds * options.seconds)
            for name, row in rows.items():
                print(f"| {title} | {name} |", "{:.1f} | {} | {} |".format(*row) if row else "failed | | |", flush=True)
    if re.search(options.loads, "visitor"):
        results["visitor"] = visitor(servers, targets)
        print(column(f"one visitor, {VISITS} sessions", "server logins", results["visitor"]), flush=True)
    if re.search(options.loads, "limited workers"):
        results["limited"] = {name: round(limited(servers, targets, name, count, options.seconds))
                              for name, count in LIMITED_TARGETS.items()}
        print(column(f"workers limited to {RUNTIME / PERIOD:.0%} of a core", "reads a second", results["limited"]), flush=True)
    for title, load in STEADY_LOADS.items():
        if re.search(options.loads, title):
            print(f"\n### {title}\n\n| target | transactions a second | wake-ups for each | CPU ms for each | server logins |\n"
                  "|---|---|---|---|---|")
            rounds = {name: [] for name in STEADY_TARGETS if not options.only or name in options.only.split(",")}
            for name in list(rounds) * options.rounds:
                rounds[name].append(steady(servers, targets, name, load, options.seconds))
            results[title] = {name: all(rows) and list(map(statistics.median, zip(*rows))) for name, rows in rounds.items()}
            for name, row in results[title].items():
                print(f"| {name} |", "{:.0f} | {:.1f} | {:.2f} | {:.0f} |".format(*row) if row else "failed | | | |", flush=True)
    targets.tls, targets.server_sslmode = False, "disable"
    run("ALTER SYSTEM RESET log_connections")
    run("SELECT pg_reload_conf()")
    return results


def column(title, head, values):
    return "\n".join([f"\n### {title}\n", f"| target | {head} |", "|---|---|",
                      *(f"| {name} | {value or 'failed'} |" for name, value in values.items())])


def reached(results):
    """Returns the rows for the table of targets."""
    rows = []
    for title, cells in results["limits"].items():
        theirs, *ours = cells.values()
        if not all(cells.values()):
            rows.append((title, "no failure", "failed", False))
            continue
        bounds = (1.25 * theirs[0] + 5, theirs[1], 1.25 * theirs[2] + 1)
        for what, bound, values in zip(("p99 of the wait", "server logins", "connections"), bounds, zip(*ours)):
            rows.append((f"{title}: {what}", f"≤ {bound:.0f}", ", ".join(f"{value:.0f}" for value in values), max(values) <= bound))
    if "visitor" in results:
        _, *ours = results["visitor"].values()
        rows.append(("one visitor: server logins", "≤ 3", ", ".join(map(str, ours)), all(ours) and max(ours) <= 3))
    if "limited" in results:
        _, one, four = results["limited"].values()
        gain = four / one if one else 0
        rows.append(("four limited workers, reads a second to one", "≥ 3", f"{gain:.2f}", gain >= 3))
    return rows
