"""Measures loads in which a pooler can save nothing, beside pgbouncer and Odyssey: one server with fsync, no TLS, a pool of 40.

The targets take short turns, because the speed of a shared machine drifts more within seconds than the poolers differ.
`--loads` selects the rows by their titles.
"""
import argparse
import contextlib
import dataclasses
import os
import statistics
import unittest.mock

import peers
import pooling
from applications import Programs, SuspendedClients, print_head, print_row, selected
from pages import SETTINGS, SHOP, create_database, in_turns
from servers import SECRET, Servers
from targets import Targets

PEERS = ("pgbouncer", "odyssey")
TURNS_PER_SECOND = 4

# The transactions per second of a round, and the microseconds of the pooler's CPU time for each.
Round = tuple[float, float]


@dataclasses.dataclass
class Load:
    title: str
    options: list[str]
    clients: int
    protocol: str = "simple"
    database: str = "bench"
    writes: bool = False


LOADS = [
    Load("one client, point reads, simple", ["-f", pooling.READ], 1),
    Load("one client, point reads, extended", ["-f", pooling.READ], 1, "extended"),
    Load("`pgbench -N`, 16 clients", ["-N"], 16, writes=True),
    Load("statements that never repeat, 16 clients", ["-f", str(SHOP / "unique.sql")], 16, database="shop"),
]


class Poolers(Programs):
    odyssey = peers.Poolers.odyssey

    def command(self, name: str, port: int, clients: int, nodes: list[int] | None = None) -> list[str]:
        return self.odyssey(port) if name == "odyssey" else super().command(name, port, clients, nodes)


def sum_up(turns: list) -> Round:
    seconds, cpu, count = (sum(column) for column in zip(*((end - begin, own, len(done)) for (begin, end, own, _), done in turns)))
    return count / seconds, cpu * 1e6 / max(count, 1)


def measure_load(programs: Poolers, names: list[str], load: Load) -> dict[str, list[Round]]:
    """Returns the rounds of each target."""
    options, servers, crowds = programs.options, programs.servers, {}
    turns = options.seconds * TURNS_PER_SECOND
    script = pooling.Load(load.options, load.writes, warm_up=2)
    with contextlib.ExitStack() as stack:
        # Suspended transactions keep their locks, so each target needs a database of its own.
        databases = [stack.enter_context(servers.copy(f"plain_{name}")) if load.writes else load.database for name in names]
        servers.sql(servers.ports[0], "CHECKPOINT")
        for name, database in zip(names, databases):
            ports, roots = stack.enter_context(programs.running(name, load.clients, programs.nodes))
            if not ports:
                raise RuntimeError(f"could not start {name}")
            crowds[name] = stack.enter_context(SuspendedClients(servers, ports[0], roots, script, load.protocol, load.clients, database))
        for name in in_turns(names, options.rounds * turns):
            crowds[name].turn(1 / TURNS_PER_SECOND)
        done = {name: list(crowd.transactions_by_turn()) for name, crowd in crowds.items()}
    return {name: [sum_up(own[at:at + turns]) for at in range(0, len(own), turns)] for name, own in done.items()}


def measure(options: argparse.Namespace, targets: Targets) -> dict:
    """Prints the table; returns the rounds of each row."""
    names = [*PEERS, *(["earlier"] if options.earlier else []), "pgbalancer"]
    results = {}
    with (Servers(options.bin, options.cluster, 5, 0, SETTINGS) as servers,
          unittest.mock.patch.dict(os.environ, PGPASSWORD=SECRET)):
        create_database(servers, "shop", "schema.sql")
        programs = Poolers(options, servers, targets)
        programs.pool_size = peers.POOL_SIZE
        print_head("transactions per second (CPU time of the pooler for each, µs)", "load", *names, "to the best other pooler")
        for load in selected(options, LOADS):
            cells = results[load.title] = measure_load(programs, names, load)
            medians = {name: [statistics.median(column) for column in zip(*rounds)] for name, rounds in cells.items()}
            best = max(PEERS, key=lambda name: medians[name][0])
            ratio = statistics.median(own[0] / other[0] for own, other in zip(cells["pgbalancer"], cells[best]))
            print_row(load.title, *(f"{rate:,.0f} ({cpu:.0f})" for rate, cpu in medians.values()), f"{ratio:.2f}")
    return results
