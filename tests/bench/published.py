"""The one run that the documents show (`scripts/bench --publish`).

Each part reduces its rounds to the figures that `figures` prints. They are saved at once, so a failed part can be repeated alone.
"""
import argparse
import datetime
import json
import os
import re
import statistics
import subprocess
import sys
import time
import traceback

import applications
import figures
import own_work
import pages
import peers
import replays
import slow_cases
import slow_standby
import stacks
import strangers
import waits
from replays import POOLER, SERVER
from report import medians, quotient
from sites import SITES, Pdo

# Rows of the part pages, with their descriptions.
LOADS = {
    "page, 1, simple": "page of an ORM",
    "page, 100, simple": "page of an ORM",
    "large-server, 40, simple": "reads that wait 3 ms on the server",
    "checkout, 16, simple": "a transaction that writes",
    "unique, 16, simple": "texts that never repeat",
}


def changed(options, **values):
    return argparse.Namespace(**vars(options) | values)


def sites(options, targets):
    names, rows = {kind.title: kind.__name__ for kind in SITES}, {}
    for title, found in replays.sites(options, targets).items():
        cells, to_ms = found["cells"], 1000 / found["requests"]
        rows[names[title]] = {
            "direct_ms": replays.median(cells, "direct", SERVER) * to_ms,
            "to_direct": {name: quotient(cells, name, "direct", SERVER) for name in figures.POOLERS},
            "own_ms": {name: replays.median(cells, name, POOLER) * to_ms for name in figures.POOLERS},
            "prepared": found["prepared"],
        }
    return rows


def waiting_times(options, targets):
    names = {kind.title: kind.__name__ for kind in SITES} | {Pdo.title: "a page with PDO"}
    return {names[title]: {name: {"ms": replays.median(cells, name, waits.WAIT) * 1000 / waits.ROUND,
                                  "round_trips": replays.median(cells, name, waits.ROUND_TRIPS) / waits.ROUND}
                           for name in figures.WAITING} for title, cells in waits.waits(options, targets).items()}


def loads(options, targets):
    found = pages.measure(changed(options, loads="|".join(LOADS), only="direct,pgbouncer", seconds=2), targets)
    return [{"load": LOADS[load.title], "clients": load.clients,
             "rates": {name: statistics.median(rate for rate, in rounds) for name, rounds in found[load.title].items()}}
            for load in pages.LOADS if load.title in LOADS]


def failures(options, _targets):
    return {peers.heading(name): peers.failure_cells(name, peers.failures(options, name)) for name in peers.PROGRAMS}


def strict_reads(options, targets):
    found = medians(applications.strict_reads(changed(options, seconds=1), targets))
    return {mode: {"rate": rate, "writes": writes, "on_standbys": on_standbys} for mode, (rate, writes, on_standbys) in found.items()}


def migrations(options, targets):
    found = replays.migrations(changed(options, rounds=1, loads=options.loads or "|".join(kind.title for kind in SITES)), targets)
    return {title: quotient(cells, "pgbalancer", "direct", SERVER) for title, cells in found.items()}


def driver_stacks(options, targets):
    def row(cells):
        ours = (stacks.ONE, stacks.TWO, stacks.STALE)
        return {"round_trips": [replays.median(cells, name, stacks.IN_SEQUENCE) for name in (stacks.PEER, *ours)],
                **{figure: [quotient(cells, name, stacks.PEER, column) for name in ours]
                   for figure, column in (("server", stacks.SESSIONS), ("with_checks", SERVER), ("wait", stacks.WAIT))}}

    return {title: row(found["cells"]) for title, found in stacks.measure(options, targets).items()}


def waits_beside_strangers(options, targets):
    return strangers.measure(options, targets)["pgbalancer"]


PARTS = {"sites": sites, "waits": waiting_times, "pages": loads, "peers": failures, "strict-reads": strict_reads, "migrations": migrations,
         "own-work": own_work.measure, "slow-standby": slow_standby.measure, "stacks": driver_stacks, "slow-cases": slow_cases.measure,
         "strangers": waits_beside_strangers}


def conditions(options):
    """Describes the programs and the machine."""
    ours, server = (re.search(r"\d+(\.\d+)+", subprocess.check_output([program, "--version"], stderr=subprocess.STDOUT, text=True))[0]
                    for program in (options.program, f"{options.bin}/postgres"))
    return (f"on {datetime.date.today()} with pgbalancer {ours}, {peers.heading('pgbouncer')} and PostgreSQL {server}, "
            f"on {len(os.sched_getaffinity(0))} cores")


def measure(options, targets):
    """Runs the selected parts, and rewrites the documents. A part that fails keeps its earlier figures and conditions."""
    results, measured, failed = json.loads(figures.RESULTS.read_text()), conditions(options), []
    for part in options.parts.split(","):
        begin = time.monotonic()
        try:
            results[part] = {"measured": measured, "figures": PARTS[part](options, targets)}
        except Exception:
            traceback.print_exc()
            failed.append(part)
        rounded = json.loads(json.dumps(results), parse_float=lambda text: round(float(text), 3))
        figures.RESULTS.write_text(json.dumps(rounded, indent=1) + "\n")
        print(f"\nThe part {part} took {time.monotonic() - begin:.0f} s.", flush=True)
    figures.rewrite()
    if failed:
        sys.exit(f"some parts have failed; repeat them with --publish --parts {','.join(failed)}")
