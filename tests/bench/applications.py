"""Measures loads that are shaped like applications, in the recommended profile and with fsync.

Each part has servers of its own. All targets of a load run at the same time, and their clients work in turn.
"""
import collections
import concurrent.futures
import contextlib
import dataclasses
import json
import re
import statistics
import subprocess
import urllib.request

import pooling
from pooling import HERE, POOL_SIZE
from report import ratio
from servers import Servers, free_port
from targets import Targets

SETTINGS = ["fsync = on", "shared_buffers = '256MB'", "max_connections = 400"]
EVENTS = """CREATE TABLE events (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, at timestamptz DEFAULT now(),
    account int, note text)"""
OTHERS = ("direct", "pgbouncer", "prototype")
# Seconds.
WARM_UP, SHORT_TURN = 2, 0.05
# Transactions of oltp_read_write per second.
MODERATE_RATE = 50
# Share of the writes next to strict reads.
WRITE_SHARE = 0.05


@dataclasses.dataclass
class Load:
    """`script`: a file for pgbench or Python, or a test of sysbench. `others`: the targets that can run it."""
    title: str
    script: str
    protocol: str = ""
    clients: int = 200
    others: tuple = OTHERS
    pool_size: int = POOL_SIZE
    parameters: tuple = ()
    arguments: tuple = ()


READS = Load("reads, prepared", "read.sql", "prepared")
TRANSACTIONS = Load("three reads in a transaction, simple", "read_transaction.sql", "simple")
INSERTS = Load("inserts, prepared", "insert.sql", "prepared")
MAIN_LOADS = [READS, TRANSACTIONS, INSERTS]
ALL_LOADS = [
    READS,
    Load("reads, prepared, `read_after_write = session`", "read.sql", "prepared", others=("direct",),
         parameters=("read_after_write = session",)),
    Load("sysbench `oltp_point_select`", "oltp_point_select", others=OTHERS[:2]),
    Load("reads of asyncpg", "asyncpg_reads.py", clients=60, others=OTHERS[:2]),
    TRANSACTIONS,
    INSERTS,
    Load("inserts, simple", "insert.sql", "simple"),
]


class Programs(Targets):
    """The targets of a part. `nodes`: the ports at which they reach the servers."""

    def __init__(self, options, servers, targets):
        super().__init__(servers, targets.program, targets.earlier)
        self.options, self.nodes, self.floor = options, servers.ports, targets.directory
        self.pool_mode, self.pool_size = "transaction", POOL_SIZE
        self.api_ports = {}

    def command(self, name, port, clients, nodes=None):
        if name == "delay":
            return [str(self.floor / name), str(port), str(nodes[0])]
        if name == "prototype":
            return [self.options.prototype, str(port), str(nodes[0]), "2", "64"]
        size = f"default_pool_size = {self.pool_size}"
        if name == "pgbouncer":
            command = self.pgbouncer(name, port, nodes)
            with open(command[-1], "a") as file:
                print(size, file=file)
            return command
        self.api_ports[name] = free_port()
        lines = ["profile = recommended", size, f"rest_api_port = {self.api_ports[name]}", "rest_api_trust_local = on"]
        if self.earlier:
            # Otherwise two programs on one primary would notice each other, and change to strict reads.
            lines.append("read_after_write = global")
        return [self.earlier if name == "earlier" else self.program, "-n", "-D", "-f", self.pool_conf(name, port, nodes, lines)]

    def start(self, stack, names, load):
        """Returns the port of each available target."""
        self.pool_size, self.more = load.pool_size, load.parameters
        found = {name: stack.enter_context(self.running(name, load.clients, self.nodes))[0] for name in names}
        return {name: ports[0] for name, ports in found.items() if ports}

    def start_members(self, stack, names, load):
        """Starts instances that form a watchdog, and returns their ports. Members divide a pool, so its size grows with them."""
        lines = ["use_watchdog = on", "wd_authkey = 'bench'", "wd_lifecheck_method = external"]
        for number in range(len(names)):
            lines += [f"hostname{number} = '127.0.0.1'", f"wd_port{number} = {free_port()}", f"wd_channel_port{number} = {free_port()}"]
        ports = {}
        for number, name in enumerate(names):
            (self.directory / "pgpool_node_id").write_text(f"{number}\n")
            (self.directory / name).mkdir()
            own = [f"{parameter} = '{self.directory / name}'" for parameter in ("logdir", "wd_ipc_socket_dir")]
            member = dataclasses.replace(load, pool_size=len(names) * load.pool_size, parameters=(*load.parameters, *lines, *own))
            ports |= self.start(stack, [name], member)
        return ports

    def batched_share(self):
        """Returns the share of the reads that pgbalancer has sent in batches."""
        with urllib.request.urlopen(f"http://127.0.0.1:{self.api_ports['pgbalancer']}/metrics") as response:
            page = response.read().decode()
        batched, total = (sum(map(float, re.findall(rf"^pgbalancer_{name}\S* (\S+)", page, re.M | re.I)))
                          for name in ("batched_reads_total", 'queries_total{type="select"'))
        return batched / max(total, 1)

    def report(self, path, program="pgbalancer"):
        with urllib.request.urlopen(f"http://127.0.0.1:{self.api_ports[program]}/api/v1/{path}") as response:
            return json.load(response)

    def calls(self, program="pgbalancer"):
        """Returns the numbers of prepared calls and of all calls of pgbalancer."""
        rows = self.report("statements", program)["statements"]
        return [sum(row[name] for row in rows) for name in ("prepared", "calls")]

    def read_counts(self, port):
        """Returns the number of reads that each node has served."""
        nodes = subprocess.check_output(self.servers.psql(port, "SHOW POOL_NODES", "bench"), text=True)
        return [int(line.split("|")[8]) for line in nodes.splitlines()]

    def client_command(self, load, port):
        if load.script.endswith(".py"):
            return [self.options.python, str(HERE / load.script), str(port), str(load.clients)]
        if load.script.endswith(".sql"):
            return [f"{self.servers.bin}/pgbench", *self.servers.at(port), "-n", "-c", str(load.clients), "-j", "2",
                    "-M", load.protocol, "-T", "600", "-P", "1", "-f", str(HERE / load.script), "bench"]
        return [*sysbench(load.script, port), f"--threads={load.clients}", "--time=600", "--report-interval=1", *load.arguments, "run"]

    def clients(self, stack, load, port):
        if not load.script.endswith(".sql"):
            return RestartedClients(self.client_command(load, port))
        script = pooling.Load(["-f", str(HERE / load.script)], warm_up=min(WARM_UP, 0.5 + load.clients / 100))
        return stack.enter_context(SuspendedClients(self.servers, port, [], script, load.protocol, load.clients, "bench"))


class SuspendedClients(pooling.Clients):
    def rates(self):
        return [(len(done) / (end - begin),) for (begin, end, *_), done in self.transactions_by_turn()]


class RestartedClients:
    """A program that prints its rate every second. It starts again for each turn."""

    def __init__(self, command):
        self.command, self.turns = command, []

    def turn(self, seconds):
        rates, last_lines = [], collections.deque(maxlen=3)
        with subprocess.Popen(self.command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, start_new_session=True) as process:
            try:
                for line in process.stdout:
                    last_lines.append(line)
                    rates += [float(before or after) for before, after in re.findall(r"s, ([\d.]+) tps|tps: ([\d.]+)", line)]
                    if len(rates) == WARM_UP + seconds or "aborted" in line:
                        break
            finally:
                process.kill()
        has_failed = len(rates) < WARM_UP + seconds
        self.turns.append(None if has_failed else (statistics.mean(rates[WARM_UP:]),))
        if has_failed:
            print("".join(last_lines), end="")

    def rates(self):
        return self.turns if all(self.turns) else []


def sysbench(test, port):
    return ["sysbench", test, "--db-driver=pgsql", "--pgsql-host=127.0.0.1", f"--pgsql-port={port}", "--pgsql-user=postgres",
            "--pgsql-db=bench", "--table-size=100000"]


@contextlib.contextmanager
def programs_with_servers(options, targets, standbys):
    with Servers(options.bin, options.cluster, 5, standbys, SETTINGS) as servers:
        subprocess.run([*sysbench("oltp_read_write", servers.ports[0]), "prepare"], check=True, stdout=subprocess.DEVNULL)
        for statement in (EVENTS, "VACUUM ANALYZE", "CHECKPOINT"):
            servers.sql(servers.ports[0], statement, "bench")
        yield Programs(options, servers, targets)


def selected(options, loads):
    return [load for load in loads if re.search(options.loads, load.title)]


def print_row(*cells):
    print("|", " | ".join(map(str, cells)), "|", flush=True)


def print_head(title, *columns):
    print(f"\n### {title}\n")
    print_row(*columns)
    print("|---" * len(columns) + "|")


def median_rate(cells, name):
    if name not in cells:
        return "–"
    return f"{statistics.median(rate for rate, in cells[name]):,.0f}" if cells[name] else "failed"


def compare_targets(title, programs, loads):
    options, results = programs.options, {}
    earlier = ["earlier"] if options.earlier else []
    compared = [*OTHERS, *earlier]
    columns = [*compared, "pgbalancer"]
    print_head(f"transactions per second, {title}", "load", "clients", *columns, *(f"to {name}" for name in compared), "batched")
    for load in selected(options, loads):
        others = [name for name in load.others if not options.only or name in options.only.split(",")]
        with contextlib.ExitStack() as stack:
            ports = programs.start(stack, [*others, *earlier, "pgbalancer"], load)
            crowds = {name: programs.clients(stack, load, port) for name, port in ports.items()}
            for crowd in list(crowds.values()) * options.rounds:
                crowd.turn(options.seconds)
            cells = results[load.title] = {name: crowd.rates() for name, crowd in crowds.items()}
            print_row(load.title, load.clients, *(median_rate(cells, name) for name in columns),
                      *(ratio(cells, "pgbalancer", name, 0) for name in compared), f"{programs.batched_share():.0%}")
    return results


def one_server(options, targets):
    with programs_with_servers(options, targets, 0) as programs:
        return compare_targets("one server", programs, ALL_LOADS)


def three_servers(options, targets):
    with programs_with_servers(options, targets, 2) as programs:
        return compare_targets("three servers", programs, MAIN_LOADS)


def distant_servers(options, targets):
    with programs_with_servers(options, targets, 2) as programs, contextlib.ExitStack() as stack:
        # With this spelling of 127.0.0.1, pgbalancer treats the servers as those of other hosts.
        programs.host = "127.1"
        programs.nodes = [stack.enter_context(programs.running("delay", 0, [port]))[0][0] for port in programs.nodes]
        return compare_targets("three servers with 1 ms more per round trip", programs, MAIN_LOADS)


def few_clients(options, targets):
    """Compares with --earlier in many short turns: long ones differ by more than the programs do."""
    names, results = ["earlier", "pgbalancer"], {}
    if not options.earlier:
        return results
    print_head("transactions per second of few clients, one server", "load", "clients", *names, "to earlier")
    loads = [dataclasses.replace(load, clients=count) for load in selected(options, MAIN_LOADS) for count in options.clients or [1, 8]]
    with programs_with_servers(options, targets, 0) as programs:
        for load in loads:
            with contextlib.ExitStack() as stack:
                crowds = {name: programs.clients(stack, load, port) for name, port in programs.start(stack, names, load).items()}
                for crowd in list(crowds.values()) * options.rounds * options.seconds * 8:
                    crowd.settling = SHORT_TURN / 5
                    crowd.turn(SHORT_TURN)
                cells = results[f"{load.title}, {load.clients}"] = {name: crowd.rates() for name, crowd in crowds.items()}
            print_row(load.title, load.clients, *(median_rate(cells, name) for name in names), ratio(cells, "pgbalancer", "earlier", 0))
    return results


def standby_reads(options, targets):
    load, results = Load("", "oltp_read_write", clients=8, arguments=(f"--rate={MODERATE_RATE}",)), {}
    print_head(f"sysbench `oltp_read_write`, {load.clients} clients", "program", "transactions per second", "reads on two standbys")
    with programs_with_servers(options, targets, 2) as programs, contextlib.ExitStack() as stack:
        for name, port in programs.start(stack, ["earlier", "pgbalancer"], load).items():
            crowd = programs.clients(stack, load, port)
            crowd.turn(options.rounds * options.seconds)
            counts = programs.read_counts(port)
            results[name] = sum(counts[1:]) / max(sum(counts), 1)
            print_row(name, median_rate({name: crowd.rates()}, name), f"{results[name]:.1%}")
    return results


def strict_reads(options, targets):
    """The writes go through another instance. Their rate follows that of the reads in earlier turns."""
    cells, ports = {"global": [], "strict": [], "members": []}, {}
    print_head(f"{READS.clients} clients that read, three servers", "`read_after_write`", "reads per second", "to `strict`", "writes",
               "reads on standbys")
    with programs_with_servers(options, targets, 2) as programs, contextlib.ExitStack() as stack:
        def measure(command):
            clients = RestartedClients(command)
            clients.turn(options.seconds)
            return clients.rates()[0][0]

        def reads_with(mode):
            return dataclasses.replace(READS, parameters=(f"read_after_write = {mode}",))

        for mode in ("session", "global", "strict"):
            ports |= programs.start(stack, [mode], reads_with(mode))
        ports |= programs.start_members(stack, ["members", "other-member"], reads_with("members"))
        threads, expected = stack.enter_context(concurrent.futures.ThreadPoolExecutor()), dict.fromkeys(cells, 10000)
        for turn in range(-2, options.rounds):
            for mode, turns in cells.items():
                before, limit = programs.read_counts(ports[mode]), f"--rate={expected[mode] * WRITE_SHARE / (1 - WRITE_SHARE)}"
                writer_port = ports["other-member" if mode == "members" else "session"]
                writer = programs.client_command(dataclasses.replace(INSERTS, clients=100), writer_port)
                reads, writes = threads.map(measure, [programs.client_command(READS, ports[mode]), [*writer, limit]])
                counts, expected[mode] = [new - old for new, old in zip(programs.read_counts(ports[mode]), before)], reads
                if turn >= 0:
                    turns.append((reads, writes / (reads + writes), sum(counts[1:]) / sum(counts)))
    for mode, turns in cells.items():
        rate, writes, on_standbys = map(statistics.median, zip(*turns))
        print_row(mode, f"{rate:,.0f}", ratio(cells, mode, "strict", 0), f"{writes:.1%}", f"{on_standbys:.1%}")
    return cells


PARTS = {"one-server": one_server, "three-servers": three_servers, "distant-servers": distant_servers, "few-clients": few_clients,
         "standby-reads": standby_reads, "strict-reads": strict_reads}
