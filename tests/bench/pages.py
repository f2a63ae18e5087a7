"""Measures the pages of an ORM and `auto_prepare`: recommended profile, one server, TLS on both sides, warm connections.

`--loads` selects the rows of both tables by their titles. The scripts are in `shop`.
"""
import contextlib
import dataclasses
import os
import statistics
import subprocess
import time
import unittest.mock

import pooling
from applications import Programs, SuspendedClients, median_rate, print_head, print_row, selected
from peers import POOL_SIZE
from pooling import HERE
from report import ratio
from servers import SECRET, Servers

SHOP = HERE / "shop"
# Autovacuum would add its time to one target, and analyse the table that grows.
SETTINGS = ["fsync = on", "shared_buffers = '512MB'", "max_connections = 400", "autovacuum = off"]
# Not a superuser, so that row security applies.
USER = "bencher"
# "prepared" is pgbalancer with a client that prepares its statements.
OTHERS = ("direct", "pgbouncer", "prepared", "earlier")
# Turns per second in comparisons with --earlier. Long turns differ by more than the programs do.
SHORT_TURNS = 4
# Clients of a trial, and the transactions of each one per second of --seconds.
TRIAL_CLIENTS, TRIAL_TRANSACTIONS = 4, 1500


@dataclasses.dataclass(frozen=True)
class Load:
    """A script for pgbench. `others`: the targets next to pgbalancer."""
    script: str
    clients: int
    others: tuple = ("direct", "pgbouncer", "earlier")
    protocol: str = "simple"
    writes: bool = False

    @property
    def title(self):
        return f"{self.script}, {self.clients}, {self.protocol}"


@dataclasses.dataclass
class Trial:
    """A script for which a generic plan is bad, with a schema of its own."""
    title: str


LOADS = [
    *(Load("page", clients, OTHERS) for clients in (1, 4, 16, 100)),
    Load("page", 16, OTHERS[:3], "extended"),
    Load("point", 100),
    Load("traced", 100),
    Load("large-server", 40),
    Load("checkout", 16, writes=True),
    Load("checkout", 16, protocol="extended", writes=True),
    Load("tenant", 16, ("direct", "earlier")),
    Load("unique", 16),
]
TRIALS = [Trial("skewed"), Trial("growing"), Trial("partitions")]


def start(stack, programs, name):
    """Returns the port of a target."""
    programs.more = ["auto_prepare = off"] if name == "off" else []
    ports, _ = stack.enter_context(programs.running(name, 0, programs.nodes))
    if not ports:
        raise RuntimeError(f"could not start {name}")
    return ports[0]


def prepared_share(programs, before=(0, 0)):
    prepared, total = (new - old for new, old in zip(programs.calls(), before))
    return f"{prepared / max(total, 1):.0%}"


def create_database(servers, name, schema):
    port = servers.ports[0]
    servers.sql(port, f"CREATE DATABASE {name} OWNER {USER}")
    subprocess.run([f"{servers.bin}/psql", "-Xq", "-v", "ON_ERROR_STOP=1", *servers.at(port, USER), "-f", SHOP / schema, name], check=True)


def in_turns(names, rounds):
    """Returns the names for all rounds. Every other round is reversed, so that no target always has the same predecessor."""
    return [name for number in range(rounds) for name in list(names)[::-1 if number % 2 else 1]]


def measure_load(programs, load):
    """Returns the transactions per second of each target in each round, and the share of prepared calls."""
    options, servers, crowds = programs.options, programs.servers, {}
    wanted = options.only.split(",") if options.only else OTHERS
    names = [name for name in load.others if name in wanted and (name != "earlier" or options.earlier)] + ["pgbalancer"]
    # With many clients, the rate of pgbalancer is lower in the first seconds, in which it learns the statements.
    script = pooling.Load(["-f", str(SHOP / f"{load.script}.sql")], user=USER, warm_up=1 + load.clients / 15)
    turns = options.seconds * SHORT_TURNS if "earlier" in names else 1
    with contextlib.ExitStack() as stack:
        # Suspended transactions keep their locks, so each target needs a database of its own.
        databases = [stack.enter_context(servers.copy(f"shop_{name}", "shop")) if load.writes else "shop" for name in names]
        servers.sql(servers.ports[0], "CHECKPOINT")
        for name, database in zip(names, databases):
            port, protocol = start(stack, programs, name), "prepared" if name == "prepared" else load.protocol
            crowds[name] = stack.enter_context(SuspendedClients(servers, port, [], script, protocol, load.clients, database))
        before = programs.calls()
        for name in in_turns(names, options.rounds * turns):
            crowds[name].turn(options.seconds / turns)
        rates = {name: [rate for rate, in crowd.rates()] for name, crowd in crowds.items()}
        cells = {name: [(statistics.mean(own[at:at + turns]),) for at in range(0, len(own), turns)] for name, own in rates.items()}
        return cells, prepared_share(programs, before)


def load_table(programs, loads):
    create_database(programs.servers, "shop", "schema.sql")
    columns = [*OTHERS, "pgbalancer"]
    print_head("transactions per second", "load, clients, protocol", *columns, *(f"to {name}" for name in OTHERS), "prepared calls")
    for load in loads:
        cells, share = measure_load(programs, load)
        print_row(load.title, *(median_rate(cells, name) for name in columns),
                  *(ratio(cells, "pgbalancer", name, 0) for name in OTHERS), share)
        yield load.title, cells


def trial_table(programs, trials):
    """Each run has a new table and a new pgbalancer, so its time includes the first bad plans."""
    options, servers = programs.options, programs.servers
    print_head("milliseconds of a run with bad generic plans", "load", "`auto_prepare = off`", "on", "to off", "prepared calls")
    for trial in trials:
        cells = {"off": [], "pgbalancer": []}
        create_database(servers, trial.title, f"{trial.title}-schema.sql")
        for name in in_turns(cells, options.rounds):
            with contextlib.ExitStack() as stack:
                database = stack.enter_context(servers.copy("trial", trial.title))
                port, begin = start(stack, programs, name), time.monotonic()
                subprocess.check_output([f"{servers.bin}/pgbench", *servers.at(port, USER), "-n", "-c", str(TRIAL_CLIENTS), "-D", "step=0",
                                         "-t", str(TRIAL_TRANSACTIONS * options.seconds), "-f", SHOP / f"{trial.title}.sql", database])
                cells[name].append(((time.monotonic() - begin) * 1000,))
                if name == "pgbalancer":
                    share = prepared_share(programs)
        print_row(trial.title, *(median_rate(cells, name) for name in cells), ratio(cells, "pgbalancer", "off", 0), share)
        yield trial.title, cells


def measure(options, targets):
    """Prints the tables; returns the rounds of each row."""
    loads = dict.fromkeys(dataclasses.replace(load, clients=count) for load in LOADS for count in options.clients or [load.clients])
    results = {}
    with (Servers(options.bin, options.cluster, 1, 0, SETTINGS) as servers,
          unittest.mock.patch.dict(os.environ, PGSSLMODE="require", PGPASSWORD=SECRET)):
        programs = Programs(options, servers, targets)
        programs.pool_size, programs.tls, programs.server_sslmode = POOL_SIZE, True, "require"
        for table, rows in ((load_table, loads), (trial_table, TRIALS)):
            if chosen := selected(options, rows):
                results.update(table(programs, chosen))
    return results
