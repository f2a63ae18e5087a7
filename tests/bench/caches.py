"""Do the caches of three servers add up? Each has 32 MB of shared buffers and a disk that needs 1 ms for a page.

Three groups of four clients run each load. Behind pgbouncer each group has a server of its own, so that any read may reach any server, as
with round robin. "By hand" is the same, but each group reads only a third of the data. The targets take turns, and each turn begins with
a warm-up, because the previous target has left other pages in the caches.
"""
import contextlib
import os
import pathlib
import re
import statistics
import subprocess
import sys
import time

from accounts import cpu
from servers import Servers
from targets import Targets

HERE = pathlib.Path(__file__).parent
GROUPS, CLIENTS = 3, 4
# Seconds: the warm-up of a turn, the longest time for learning, and the time after the loss of a node.
WARM, LEARNING, AFTER_LOSS = 4, 60, 60
TITLES = {"pgbouncer": "pgbouncer, round robin", "hand": "pgbouncer, placed by hand", "earlier": "earlier program",
          "sample-file-unplaced": "pgbalancer, ai_cache_placement = off", "sample-file": "pgbalancer"}

READ = "SELECT balance FROM {table} WHERE id = :id;\n"
# The group of clients number :part reads one of :parts parts of the data.
ONE_TABLE = "\\set id random(1, 530000 / :parts) + :part * 530000 / :parts\n"
SIX_TABLES = "\\set id random(1, 88000)\n\\set t random(1, 6 / :parts) + :part * 6 / :parts\n"
READ_OR_WRITE = "\\if random(1, 10) = 1\nUPDATE {table} SET balance = balance + 1 WHERE id = :id;\n\\else\n" + READ + "\\endif\n"
READ_OR_LOG = "\\if random(1, 100) <= {percent}\nINSERT INTO visits VALUES (:id);\n\\else\n" + READ + "\\endif\n"
SYSBENCH = "".join(f"\\set t random(1, 16)\n\\set id random(1, 19900)\n\\set last :id + 99\n{text};\n" for text in [
    *["SELECT c FROM sbtest:t WHERE id = :id"] * 10,
    "SELECT c FROM sbtest:t WHERE id BETWEEN :id AND :last",
    "SELECT sum(k) FROM sbtest:t WHERE id BETWEEN :id AND :last",
    "SELECT c FROM sbtest:t WHERE id BETWEEN :id AND :last ORDER BY c",
    "SELECT DISTINCT c FROM sbtest:t WHERE id BETWEEN :id AND :last ORDER BY c"])
LOADS = {
    "one table of 2.5 caches": ONE_TABLE + READ.format(table="accounts"),
    "six tables": SIX_TABLES + READ.format(table="accounts:t"),
    "six tables, an instance for each group": SIX_TABLES + READ.format(table="accounts:t"),
    "data that fits": "\\set id random(1, 160000)\n" + READ.format(table="few_accounts"),
    "one table of 5 caches": "\\set id random(1, 1060000)\n" + READ.format(table="accounts"),
    "newest rows of a tenant": "\\set t random_zipfian(0, 1999, 1.001)\n"
                               "SELECT id, state FROM tickets WHERE tenant = :t ORDER BY id DESC LIMIT 25;\n",
    "page of the shop": (HERE / "shop/page.sql").read_text(),
    "10 % writes, one table": ONE_TABLE + READ_OR_WRITE.format(table="accounts"),
    "10 % writes, six tables": SIX_TABLES + READ_OR_WRITE.format(table="accounts:t"),
    "2 % writes to another table": SIX_TABLES + READ_OR_LOG.format(table="accounts:t", percent=2),
    "10 % writes to another table": SIX_TABLES + READ_OR_LOG.format(table="accounts:t", percent=10),
    "hot key with half of the reads": "\\set id case when random(0, 1) = 0 then 7 else random(1, 530000) end\n" + READ.format(table="accounts"),
    "hot set that moves": "\\set step :step + 1\n\\set id (:step * 20 + random(1, 320000)) % 1060000\n" + READ.format(table="accounts"),
    "reads of sysbench, 16 tables": SYSBENCH,
    "schema for each tenant": "\\set t random(1, 60)\n\\set id random(1, 1500)\nSELECT name FROM tenant:t.clients WHERE id = :id;\n"
                              "SELECT i.id, c.name FROM tenant:t.invoices i JOIN tenant:t.clients c ON c.id = i.client_id WHERE c.id = :id;\n",
}
FIRST_LOAD, FITTING_LOAD, NODE_LOSS = "one table of 2.5 caches", "data that fits", "loss of a node"
SEVERAL_INSTANCES = "six tables, an instance for each group"


class Site:
    """The servers, and the ports of the targets that are running."""

    def __init__(self, servers, targets):
        self.servers = servers
        self.targets = Targets(servers, targets.program, targets.earlier)
        self.targets.pool_mode = "transaction"
        self.targets.pgbouncer_more = ["[databases]", *(f"node{id} = host=127.0.0.1 port={port} dbname=bench"
                                                        for id, port in enumerate(servers.ports))]
        self.script = servers.directory / "load.sql"
        # The ports of each target's instances, and their processes.
        self.ports, self.roots = {}, {}
        library = servers.directory / "slow_disk.so"
        self.counter = servers.directory / "pages"
        self.counter.write_bytes(bytes(8))
        self.counter.chmod(0o666)
        self.environment = {**os.environ, "LD_PRELOAD": str(library), "SLOW_DISK_COUNTER": str(self.counter)}
        subprocess.run(["cc", "-O2", "-shared", "-fPIC", "-o", library, HERE / "floor/slow_disk.c"], check=True)
        subprocess.run([f"{servers.bin}/psql", "-X", "-q", "-v", "ON_ERROR_STOP=1", *servers.at(servers.ports[0]), "-f", HERE / "caches.sql",
                        "-f", HERE / "shop/schema.sql", "-c", "VACUUM FREEZE", "bench"], check=True, stdout=subprocess.DEVNULL)
        servers.catch_up()
        for id in range(len(servers.ports)):
            servers.control(id, "restart", self.environment)
        servers.catch_up()

    @contextlib.contextmanager
    def running(self, names, script, instances=1):
        """Starts the targets for a load, so that they have learned nothing."""
        self.script.write_text(script)
        # Instances without a member channel change to this mode when they notice each other.
        self.targets.more = ["read_after_write = strict"] if instances > 1 else []
        with contextlib.ExitStack() as stack:
            for name in names:
                if name == "hand":
                    self.ports[name], self.roots[name] = self.ports["pgbouncer"], self.roots["pgbouncer"]
                    continue
                # Each instance needs a name of its own for its files.
                started = [stack.enter_context(self.targets.running(name + "-further" * number, 12)) for number in range(instances)]
                if not all(ports for ports, _ in started):
                    raise RuntimeError(f"could not start {TITLES[name]}")
                self.ports[name], self.roots[name] = ([part[0] for part in parts] for parts in zip(*started))
            yield

    def start_clients(self, name, seconds):
        def start(group):
            part, parts = (group, GROUPS) if name == "hand" else (0, 1)
            database = f"node{group}" if name in ("pgbouncer", "hand") else "bench"
            port = self.ports[name][group % len(self.ports[name])]
            return subprocess.Popen([f"{self.servers.bin}/pgbench", *self.servers.at(port), "-n", "-c", str(CLIENTS), "-P", "1",
                                     "-T", str(seconds), "-f", self.script, f"-Dpart={part}", f"-Dparts={parts}", "-Dstep=0", database],
                                    stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True)
        return [start(group) for group in range(GROUPS)]

    def rates(self, groups):
        """Waits for the clients, and returns the transactions in each second."""
        outputs = [group.communicate()[1] for group in groups]
        if any(group.returncode for group in groups):
            raise RuntimeError("pgbench has failed: " + "".join(outputs))
        return [sum(map(float, second)) for second in zip(*(re.findall(r"([\d.]+) tps", output) for output in outputs))]

    def query(self, port, text):
        return subprocess.run(self.servers.psql(port, text, "bench"), check=True, capture_output=True, text=True).stdout

    def misses(self):
        return int.from_bytes(self.counter.read_bytes(), sys.byteorder)

    def learn(self, limit):
        """Runs the load until pgbalancer places its reads. Returns the seconds, or None if it has not begun within the limit."""
        groups, began = self.start_clients("sample-file", limit + 1), time.monotonic()
        try:
            while time.monotonic() < began + limit:
                time.sleep(1)
                if all(self.query(port, "SHOW POOL_PLACEMENT") for port in self.ports["sample-file"]):
                    return time.monotonic() - began
            return None
        finally:
            for group in groups:
                group.terminate()
                group.communicate()

    def turn(self, name, seconds):
        """Returns the statements a second, the pages from disk for 100 statements, and the CPU time of a statement in µs."""
        def counters():
            return self.misses(), cpu(self.roots[name]), cpu(self.servers.pids())
        groups = self.start_clients(name, WARM + seconds + 1)
        time.sleep(WARM)
        before, start = counters(), time.monotonic()
        time.sleep(seconds)
        after, end = counters(), time.monotonic()
        statements = len(re.findall("^SELECT", self.script.read_text(), re.MULTILINE))
        rate = statements * statistics.mean(self.rates(groups)[WARM:WARM + seconds])
        pages, pooler, server = ((new - old) / (end - start) / rate for new, old in zip(after, before))
        return {"rate": rate, "pages": 100 * pages, "pooler": 1e6 * pooler, "server": 1e6 * server}

    def lose_node(self, name):
        """Stops a standby under load. Returns the mean latency in ms: before that, and in parts of the minute after it."""
        groups = self.start_clients(name, 2 * WARM + AFTER_LOSS + 1)
        time.sleep(2 * WARM)
        self.servers.control(2, "stop")
        rates = self.rates(groups)
        self.servers.control(2, "start", self.environment)
        self.servers.catch_up()
        spans = {"before": (-WARM, 0), "first 5 s": (0, 5), "first minute": (0, AFTER_LOSS), "its last 10 s": (AFTER_LOSS - 10, AFTER_LOSS)}
        return {span: 1000 * GROUPS * CLIENTS / statistics.mean(rates[2 * WARM + start:2 * WARM + end]) for span, (start, end) in spans.items()}


def compare(site, options, title, names):
    with site.running(names, LOADS[title], GROUPS if title == SEVERAL_INSTANCES else 1):
        learned = site.learn(20 if title == FITTING_LOAD else LEARNING)
        rounds = [{name: site.turn(name, options.seconds) for name in names} for _ in range(options.rounds)]
        homes = [line.split("|")[-1] for line in site.query(site.ports["sample-file"][0], "SHOW POOL_PLACEMENT").splitlines()]
    print(f"\n### {title}: " + (f"placed after {learned:.0f} s" if learned else "not placed"),
          *(f"{homes.count(home)} × {home}" for home in sorted(set(homes))), sep="; ")
    print("\n| target | statements a second | range | pages from disk per 100 statements | pooler, µs | servers, µs |\n|---|--:|--:|--:|--:|--:|")
    found = {}
    for name in names:
        rates = [turns[name]["rate"] for turns in rounds]
        row = found[name] = {key: statistics.median(turns[name][key] for turns in rounds) for key in rounds[0][name]}
        print(f"| {TITLES[name]} | {row['rate']:,.0f} | {min(rates):,.0f} to {max(rates):,.0f} | {row['pages']:.1f} "
              f"| {row['pooler']:.0f} | {row['server']:.0f} |", flush=True)
    return found


def compare_losses(site, names):
    print(f"\n### {NODE_LOSS}: mean latency in ms, {FIRST_LOAD}\n")
    found = {}
    for name in names:
        with site.running([name], LOADS[FIRST_LOAD]):
            if name == "sample-file":
                site.learn(LEARNING)
            found[name] = site.lose_node(name)
        print(f"{TITLES[name]}:", ", ".join(f"{span} {ms:.2f}" for span, ms in found[name].items()), flush=True)
    return found


def measure(options, targets):
    results = {}
    programs = ["earlier" if targets.earlier else "sample-file-unplaced", "sample-file"]
    with Servers(options.bin, options.cluster, scale=1, settings=["shared_buffers = '32MB'"]) as servers:
        site = Site(servers, targets)
        for title in (title for title in LOADS if re.search(options.loads, title)):
            can_divide = ":parts" in LOADS[title] and "writes" not in title and title != SEVERAL_INSTANCES
            others = ["pgbouncer", "hand"] if can_divide else []
            results[title] = compare(site, options, title, others + programs)
        if re.search(options.loads, NODE_LOSS):
            results[NODE_LOSS] = compare_losses(site, programs)
    return results
