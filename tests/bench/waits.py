"""Measures what the recorded applications wait for behind a slow network, and the instructions of their statements.

The pooler is beside the application, and 1 ms before its server. The targets take turns, request by request.
"""
import contextlib
import itertools
import re
import struct
import subprocess
import time

from accounts import members, processes
from applications import print_head, print_row, selected
from own_work import READ, TABLE, counters, request
from replays import POOLER, SERVER, WARM_UP, counting, median, print_ratios, recording, warm_up, with_servers
from sites import REQUESTS_PER_VISIT, SITES, USER, Pdo
from traffic import Step, message

# Requests of a round.
ROUND = 2 * REQUESTS_PER_VISIT
# Columns of a round, behind those of `counting`.
WAIT, ROUND_TRIPS = 3, 4
# Longer than the default of login_cache_ttl.
QUIET_SECONDS = 11
LIST_TABLE = b"CREATE TABLE items (id int, name text, price numeric, day date, note text)\0"
ROW = b"(%d, 'Item number %d', 19.95, '2026-01-01'::date, NULL)"


def relay_counts(target):
    """Returns the number of all round trips, and of those in sequence."""
    return struct.unpack("2q", (target.directory / "round_trips").read_bytes())


def round_trips(target):
    return relay_counts(target)[0]


def measure_waits(kind, targets, rounds):
    """Returns the rounds of each target."""
    migrations, data, *requests = recording(kind, targets["direct"])
    players, cells = list(targets.values()), {}
    with contextlib.ExitStack() as stack:
        for target in players:
            (port,), _ = stack.enter_context(target.running("delay", 0, target.nodes))
            stack.enter_context(target.filled(kind.title, migrations, data, [port]))
        warm_up(players, kind.title, requests)
        for number in range(rounds):
            waits, before = dict.fromkeys(players, 0), {target: round_trips(target) for target in players}
            with counting(players, cells):
                for steps in requests[WARM_UP + number * ROUND:][:ROUND]:
                    # No target always has the same place in the turns.
                    players.append(players.pop(0))
                    for target in players:
                        begin = time.monotonic()
                        target.play(steps)
                        waits[target] += time.monotonic() - begin
            for target in players:
                cells[target.name][-1] += [waits[target], round_trips(target) - before[target]]
    return cells


def waits(options, targets):
    targets.build_floor(["delay"])
    with with_servers(options, targets, "direct", "pgbouncer", "earlier", "pgbalancer", "described") as targets:
        results = {kind.title: measure_waits(kind, targets, options.rounds) for kind in selected(options, [*SITES, Pdo])}
    pairs = [(name, "pgbouncer") for name in targets if name != "pgbouncer"]
    # PDO is no application, so it stays out of the means.
    for is_application, group in itertools.groupby(results, lambda site: site != Pdo.title):
        rows = {site: (results[site], ROUND) for site in group}
        unit = " per request" if is_application else ""
        print_ratios("waiting time", unit, rows, WAIT, pairs)
        print_ratios("server CPU", unit, rows, SERVER, pairs)
        print_ratios("CPU of the pooler", unit, rows, POOLER, pairs[1:])
    print_head("round trips per request, checks included", "application", *targets)
    for site, cells in results.items():
        print_row(site, *(f"{median(cells, name, ROUND_TRIPS) / ROUND:.1f}" for name in targets))
    return results


def quiet_logins(options, targets):
    """Counts the round trips and the server logins for a client that logs in after QUIET_SECONDS, and sends one read."""
    targets.build_floor(["delay"])
    with with_servers(options, targets, "pgbouncer", "earlier", "pgbalancer") as targets, contextlib.ExitStack() as stack:
        for target in targets.values():
            target.more = ["num_init_children=8"]
            target.sql("ALTER SYSTEM SET log_connections = on")
            target.sql("SELECT pg_reload_conf()")
            (port,), _ = stack.enter_context(target.running("delay", 0, target.nodes))
            stack.enter_context(target.started("site", [port]))
            request(target.nodes[0], TABLE.format("items"))
            request(target.client.port, READ)
        cells = {name: [] for name in targets}
        for _ in range(options.rounds):
            time.sleep(QUIET_SECONDS)
            for name, target in targets.items():
                trips, logins = round_trips(target), counters(target)[0]
                request(target.client.port, READ)
                cells[name].append((round_trips(target) - trips, counters(target)[0] - logins))
    print_head(f"a login and a read after {QUIET_SECONDS} quiet seconds", "target", "round trips", "server logins")
    for name in cells:
        print_row(name, *(f"{median(cells, name, column):g}" for column in (0, 1)))
    return cells


def count_instructions(kind, target, recorded):
    """Returns the instructions of the worker for each statement. Its profile stays beside the recording."""
    migrations, data, *requests = recorded
    profile = target.options.recordings.resolve() / f"{kind.title}.{target.name}.callgrind"
    # Only a traced child listens to vgdb.
    target.launcher = ["valgrind", "-q", "--tool=callgrind", "--instr-atstart=no", "--trace-children=yes", "--trace-children-skip=*",
                       f"--callgrind-out-file={target.directory}/callgrind.%p"]
    target.more = ["num_init_children=1"]
    # Under valgrind, a worker cannot start the processes that parse long texts.
    steps = [step for step in itertools.chain(*requests[WARM_UP:][:2 * ROUND]) if len(step.text) <= 4096 or not step.is_read]
    with target.filled(kind.title, migrations, data):
        warm_up([target], kind.title, requests)
        (worker,) = {row["pid"] for row in target.report("processes")["processes"]} & set(members(target.roots, processes()))
        control = ["vgdb", f"--pid={worker}"]
        subprocess.run([*control, "instrumentation", "on"], check=True, capture_output=True)
        target.play(steps)
        subprocess.run([*control, "dump"], check=True, capture_output=True)
    profile.write_text((target.directory / f"callgrind.{worker}.1").read_text())
    return int(re.search(r"(?m)^totals: (\d+)", profile.read_text())[1]) / sum(bool(step.tags) for step in steps)


def statement_instructions(options, targets):
    results = {}
    with with_servers(options, targets, "direct", "earlier", "pgbalancer") as targets:
        direct = targets.pop("direct")
        print_head("instructions of the worker per statement", "application", *targets)
        for kind in selected(options, [*SITES, Pdo]):
            recorded = recording(kind, direct)
            results[kind.title] = {name: count_instructions(kind, target, recorded) for name, target in targets.items()}
            print_row(kind.title, *(f"{count:.0f}" for count in results[kind.title].values()))
    return results


def count_sharing(target, database, requests):
    """Returns the server logins of these requests, and the most sessions that were pinned after one of them."""
    before, pinned = target.logins(database), 0
    for steps in requests:
        target.play(steps)
        pinned = max(pinned, sum(bool(row["pinned_by"]) for row in target.report("sessions")["sessions"]))
    # A server process reports its login with a delay.
    time.sleep(1)
    return target.logins(database) - before, pinned


def sharing(options, targets):
    """Counts the server logins and the pinned sessions, for the migrations and for the requests of the warm-up."""
    results = {}
    with with_servers(options, targets, "direct", "earlier", "pgbalancer") as targets:
        direct = targets.pop("direct")
        print_head("server logins; pinned sessions", "application", *(f"{part}, {name}" for name in targets for part in ("migrations", "requests")))
        for kind in selected(options, [*SITES, Pdo]):
            migrations, data, *requests = recording(kind, direct)
            cells = results[kind.title] = []
            for target in targets.values():
                with target.started(kind.title):
                    cells.append(count_sharing(target, kind.title, (migrations[at:at + 50] for at in range(0, len(migrations), 50))))
                with target.filled(kind.title, migrations, data):
                    cells.append(count_sharing(target, kind.title, requests[:WARM_UP]))
            print_row(kind.title, *(f"{logins}; {pinned}" for logins, pinned in cells))
    return results


def long_lists(options, targets):
    """Each INSERT has another number of rows."""
    results, startup = {}, f"\0\3\0\0user\0{USER}\0database\0lists\0\0".encode()
    with with_servers(options, targets, "pgbouncer", "earlier", "pgbalancer") as targets, contextlib.ExitStack() as stack:
        for target in targets.values():
            stack.enter_context(target.started("lists"))
            target.play([Step(0, message(b"", startup)), Step(0, message(b"Q", LIST_TABLE), (b"CREATE TABLE\0",))])
        for kilobytes in (10, 100, 900):
            counts, cells = itertools.count(kilobytes * 1000 // len(ROW % (1000, 1000))), {}
            for _ in range(options.rounds):
                steps = [bulk_insert(next(counts)) for _ in range(max(5, 300 // kilobytes))]
                for target in targets.values():
                    with counting([target], cells):
                        target.play(steps)
            results[f"{kilobytes} kB"] = cells, len(steps)
    print_ratios("CPU of the pooler for a bulk INSERT", "", results, POOLER, [(name, "pgbouncer") for name in list(targets)[1:]])
    return results


def bulk_insert(count):
    rows = b", ".join(ROW % (number, number) for number in range(count))
    return Step(0, message(b"Q", b"INSERT INTO items VALUES " + rows + b"\0"), (b"INSERT 0 %d\0" % count,))


PARTS = {"waits": waits, "quiet-login": quiet_logins, "lists": long_lists, "site-instructions": statement_instructions, "site-sharing": sharing}
