"""Measures the cost of queries, connections, bulk transfers and idle sessions through several poolers, with
one cluster.

For queries, all targets run at the same time and their clients work in turn. For other parts, a target is
started for its measurement only. CPU is the time used by the processes of the target, and of the servers,
divided by the work counted by the client. Each round measures all targets; tables show the median of the
rounds. Failed transactions are listed.
"""
import argparse
import contextlib
import functools
import json
import os
import pathlib
import statistics
import subprocess
import sys
import time

import api
import applications
import balance
import builds
import caches
import catalog
import clusters
import failover
import growth
import instructions
import own_work
import pages
import peers
import plain
import pooling
import published
import replays
import slow_cases
import slow_standby
import stacks
import strangers
import waits
import report
import workers
from accounts import cpu, members, memory, processes
from idle import allow_many, start_session
from loads import BULK, MODES, Crowd, bulk, load
from servers import Servers, answers, free_port
from targets import ABOUT, ABOUT_POOLING, ROUTING, Targets

BULK_TARGETS = ["direct", "relay", "pgbouncer", "pgpool", "drop-in", "sample"]
IDLE = [(name, count) for name in (*pooling.POOLERS, "sample-4") for count in (1000, 10000)]
WITH_OWN_SERVERS = {**replays.PARTS, **waits.PARTS, **own_work.PARTS, "pages": pages.measure, "plain": plain.measure, "clusters": clusters.measure,
                    "stacks": stacks.measure, "slow-cases": slow_cases.measure, "slow-standby": slow_standby.measure,
                    "strangers": strangers.measure, "caches": caches.measure, "growth": growth.measure, **applications.PARTS}
PARTS = ["peers", *WITH_OWN_SERVERS, "queries", *pooling.PLANS, "bulk", "memory", "instructions", "builds", "routing",
         "failover", "api", "balance", "workers", "catalog", "idle"]


def arguments():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--program", required=True, help="pgbalancer binary to measure")
    parser.add_argument("--earlier", default="", help="another pgbalancer binary to compare with")
    parser.add_argument("--prototype", default="", help="absolute path of a minimal pooler for the database bench to compare with; "
                        "its arguments are PORT SERVER_PORT CONNECTIONS MAX_BATCH")
    parser.add_argument("--python", default=sys.executable, help="interpreter with Django, psycopg and asyncpg")
    parser.add_argument("--applications", type=pathlib.Path, default="target/applications", help="directory of `scripts/need sites`")
    parser.add_argument("--recordings", type=pathlib.Path, help="directory for the traffic of the parts sites and migrations; "
                        "missing files are recorded; default: recordings in the directory of --applications")
    parser.add_argument("--bin", required=True, help="directory of PostgreSQL's programs")
    parser.add_argument("--cluster", required=True, help="scripts/cluster")
    parser.add_argument("--parts", help="comma-separated; "
                        f"'applications' stands for {','.join(applications.PARTS)}; default: {','.join(PARTS)}")
    parser.add_argument("--publish", action="store_true", help="measures the figures of README.md and doc/benchmarks.md, and rewrites "
                        f"both; its parts are {','.join(published.PARTS)}")
    parser.add_argument("--only", help="comma-separated targets: " + ",".join(ABOUT | ABOUT_POOLING))
    parser.add_argument("--loads", default="", help="regular expression that selects loads of applications, sites, migrations, pages, plain, "
                        "stacks, caches, growth and workers by their titles, and those of slow-cases by their names: "
                        + ",".join(name for loads in slow_cases.GROUPS.values() for name in loads))
    parser.add_argument("--modes", default=",".join(MODES), help="comma-separated; default: all")
    parser.add_argument("--clients", type=lambda text: list(map(int, text.split(","))),
                        help="comma-separated numbers of clients; the default depends on the part")
    parser.add_argument("--seconds", type=int, default=5, help="duration of a measurement")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--megabytes", type=int, default=1000, help="size of a bulk transfer")
    parser.add_argument("--tenants", type=int, default=1000, help="number of tenant schemas in the part catalog")
    parser.add_argument("--quick", action="store_true", help="8 and 32 clients, -S only, 3 seconds, 200 MB")
    parser.add_argument("--results", type=pathlib.Path, help="JSON file to which the results are added")
    found = parser.parse_args()
    found.parts = found.parts or ",".join(published.PARTS if found.publish else PARTS)
    found.parts = found.parts.replace("applications", ",".join(applications.PARTS))
    found.recordings = found.recordings or found.applications / "recordings"
    if found.quick:
        found.clients, found.modes, found.seconds, found.megabytes = [8, 32], "simple,extended,prepared", 3, 200
    return found


def in_turns(options, targets, names, clients, measure):
    """Runs `measure` with each available target; returns one row per round."""
    cells = {name: [] for name in names}
    for _ in range(options.rounds):
        for name in cells:
            with targets.running(name, clients) as (ports, roots):
                row = measure(name, ports, roots) if ports else None
            if row:
                cells[name].append(row)
    return cells


def side_by_side(options, servers, targets, names, mode, clients):
    """Measures all available targets, which run at the same time with their clients working in turn; returns
    one row per round."""
    cells = {}
    background = members(servers.pids(), processes())
    with contextlib.ExitStack() as stack:
        crowds = {}
        for name in names:
            # Suspended transactions keep their locks, so each target needs a database of its own.
            database = stack.enter_context(servers.copy(f"bench_{len(cells)}")) if mode == "tpcb" else "bench"
            ports, roots = stack.enter_context(targets.running(name, clients))
            cells[name] = []
            if ports:
                crowds[name] = stack.enter_context(Crowd(servers, ports, roots, mode, clients, database, background))
        for _ in range(options.rounds):
            for name, crowd in crowds.items():
                row = crowd.turn(options.seconds)
                if row:
                    cells[name].append(row)
    return cells


def queries(options, servers, targets, names, results):
    names = [name for name in names if options.only or name in ABOUT]
    for mode in options.modes.split(","):
        for clients in options.clients or [1, 8, 32, 200]:
            targets.tls = "tls" in mode
            targets.more = ["memory_cache_enabled = on", f"memqcache_oiddir = '{servers.directory}/oids'"] if mode == "cache" else []
            if mode.startswith("connect"):
                # The relays exit if a client disconnects while a server still sends.
                able = [name for name in names if "relay" not in name]
                cells = in_turns(options, targets, able, clients,
                                 lambda _, ports, roots: load(servers, ports, roots, mode, clients, options.seconds))
            else:
                # These targets would send writes to standbys.
                able = [name for name in names if mode != "tpcb" or not name.endswith("-3")]
                cells = side_by_side(options, servers, targets, able, mode, clients)
            targets.tls, targets.more = False, []
            results.setdefault("queries", {})[f"{mode}, {clients} clients"] = cells
            print(report.query_table(f"{mode}, {clients} clients", cells), flush=True)


def pooling_part(part, options, servers, targets, _names, results):
    results.setdefault(part, {}).update(pooling.measure(part, options, servers, targets, report.ratio))


def part_with_own_servers(part, options, _servers, targets, _names, results):
    results.setdefault(part, {}).update(WITH_OWN_SERVERS[part](options, targets))


def bulks(options, servers, targets, names, results):
    for kind in BULK:
        cells = in_turns(options, targets, [name for name in BULK_TARGETS if name in names], 1,
                         lambda _, ports, roots: bulk(servers, ports[0], roots, kind, options.megabytes))
        results.setdefault("bulk", {})[kind] = cells
        print(report.bulk_table(kind, cells), flush=True)


def idle(servers, targets, name, count):
    """Returns the memory in KiB of a target that holds this number of idle sessions, with a fake server."""
    script, port = str(pathlib.Path(__file__).parent / "idle.py"), free_port()
    server = subprocess.Popen([sys.executable, script, "serve", str(port)])
    try:
        while not answers(port):
            pass
        with targets.running(name, count, [port]) as (ports, roots):
            if not ports:
                return None
            clients = subprocess.Popen([sys.executable, script, "hold", str(ports[0]), str(count)],
                                       stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
            held = clients.stdout.readline().strip()
            found = memory(roots) if held == str(count) else None
            clients.communicate()
            return found
    finally:
        server.kill()
        server.wait()


def memories(_options, servers, targets, names, results):
    found = {}
    for name in [name for name in ("pgpool", "drop-in") if name in names]:
        with targets.running(name, 32) as (ports, roots):
            if ports:
                load(servers, ports, roots, "simple", 32, 1)
                found[f"{name}: 32 children, each has served"] = memory(roots)
    for name, count in IDLE:
        if name in names or name.rpartition("-")[0] in names:
            found[f"{name}: {count} idle sessions"] = idle(servers, targets, name, count)
    results["memory"] = found
    print(report.memory_table(found), flush=True)


def idle_cpu(options, _servers, targets, _names, results):
    """Measures the CPU time of all processes of a target while its clients send nothing."""
    count = (options.clients or [10000])[0]
    for name in (options.only or "pgbouncer-pool,sample-file-1n").split(","):
        with targets.running(name, count) as (ports, roots), contextlib.ExitStack() as clients:
            if ports:
                for _ in range(count):
                    clients.enter_context(start_session(ports[0])[0])
                time.sleep(3)
                rounds = []
                for _ in range(options.rounds):
                    before, began = cpu(roots), time.monotonic()
                    time.sleep(options.seconds)
                    rounds.append((cpu(roots) - before) / (time.monotonic() - began) * 1000)
                used = results.setdefault("idle", {})[name] = statistics.median(rounds)
                print(f"{name}, {count} idle clients: {used:.1f} ms of CPU a second", flush=True)


def instruction_counts(_options, servers, targets, _names, results):
    results["instructions"] = instructions.measure(servers, targets)
    print(instructions.table(results["instructions"]), flush=True)


def two_builds(options, servers, targets, names, results):
    if options.earlier:
        found = results.setdefault("builds", {})
        builds.measure(options, servers, targets, names, found)
        print(builds.table(found), flush=True)


def routing(options, servers, targets, _names, results):
    for mode in [mode for mode in options.modes.split(",") if mode in ("simple", "extended", "prepared")]:
        cells = in_turns(options, targets, ROUTING, 32,
                         lambda _, ports, roots: load(servers, ports, roots, mode, 32, options.seconds))
        results.setdefault("routing", {})[mode] = cells
        print(report.routing_table(mode, cells), flush=True)


def failovers(options, _servers, _targets, _names, results):
    results["failover"] = failover.measure(options, os.path.abspath(options.program))
    print(report.failover_tables(results["failover"]), flush=True)


def other_poolers(options, servers, targets, _names, results):
    names = [name for name in peers.PROGRAMS if not options.only or name in options.only.split(",")]
    poolers = peers.Poolers(servers, targets.program)
    reads = report.medians(side_by_side(options, servers, poolers, names, "simple", peers.READERS))
    results["peers"] = {name: {"reads": reads.get(name), **peers.failures(options, name)} for name in names}
    print(peers.table(results["peers"]), flush=True)


def apis(options, servers, targets, _names, results):
    results["api"] = api.measure(options, servers, targets)
    print(report.api_tables(results["api"]), flush=True)


def balances(options, servers, targets, _names, results):
    results["balance"] = balance.measure(options, servers, targets)
    print(balance.tables(results["balance"]), flush=True)


def more_workers(options, servers, targets, _names, results):
    results["workers"] = workers.measure(options, servers, targets)


def catalog_costs(options, _servers, targets, _names, results):
    results["catalog"] = catalog.measure(options, targets)
    print(catalog.table(results["catalog"], options.tenants), flush=True)


def main():
    options = arguments()
    os.environ["PATH"] += ":/usr/sbin"
    # The servers support TLS; measurements that use it enable it explicitly.
    os.environ["PGSSLMODE"] = "disable"
    results = json.loads(options.results.read_text()) if options.results and options.results.exists() else {}
    allow_many()
    names = options.only.split(",") if options.only else list(ABOUT | ABOUT_POOLING)
    # These parts have servers of their own, or need only the primary. They use no relays.
    is_small = options.publish or set(options.parts.split(",")) <= {*replays.PARTS, *waits.PARTS, *own_work.PARTS, "pages", "plain", "clusters", "stacks",
                                                                    "slow-cases", "slow-standby", "strangers", "caches", "growth", "workers", "idle"}
    size = {"scale": 1, "standbys": 0} if is_small else {}
    with Servers(options.bin, options.cluster, **size) as servers:
        targets = Targets(servers, os.path.abspath(options.program), options.earlier)
        if options.publish:
            return published.measure(options, targets)
        if not is_small:
            targets.build_floor()
        parts = {"queries": queries, "bulk": bulks, "memory": memories, "routing": routing, "failover": failovers,
                 "instructions": instruction_counts, "builds": two_builds, "api": apis, "balance": balances,
                 "workers": more_workers, "peers": other_poolers, "catalog": catalog_costs, "idle": idle_cpu}
        parts |= {part: functools.partial(pooling_part, part) for part in pooling.PLANS}
        parts |= {part: functools.partial(part_with_own_servers, part) for part in WITH_OWN_SERVERS}
        for part in options.parts.split(","):
            parts[part](options, servers, targets, names, results)
            if options.results:
                options.results.write_text(json.dumps(results, indent=1))
    if not options.only:
        print(report.reached(results))


if __name__ == "__main__":
    main()
