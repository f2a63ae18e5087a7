"""Runs each feature through each interface at a usual size and at ten times that, and flags what grows faster than it should.

A case gets a new pgbalancer for each size, with the recommended profile and one worker. The case prepares its input and yields steps,
and only the steps are measured. --loads selects cases by their titles. A step is flagged

* if it fails, or takes longer than `wire.TIME_LIMIT`;
* if its CPU time or memory grows more than linearly, or grows at all although the step does the same work at both sizes;
* if it keeps the worker from another client for more than 100 ms.

All times are CPU times. They still vary on a busy machine, so a flagged case runs up to --rounds times, and its lowest figures count.
"""
import contextlib
import dataclasses
import re
import time
from functools import partial

from applications import print_head, print_row
from servers import Servers

from . import catalogs, files, populations, statements
from .instance import ADDRESSES, FAILURES, Instance, create_schema
from .meter import Usage, measure_step

CASES = [*statements.CASES, *populations.CASES, *catalogs.CASES, *files.CASES]
FACTOR = 10
# The growth above which a step is flagged. Both leave room for noise and for the processor's caches.
LINEAR_LIMIT, FLAT_LIMIT = 16, 3
# Smaller figures are mostly noise, so they count as this much.
LEAST_MS, LEAST_MB = 3, 4
LONGEST_STALL_MS = 100
IDLE_SECONDS = 3


def run_case(clusters, program, idle, case, size):
    """Returns the usage of each step by its title, and the titles of the flat steps."""
    usages, flat = {}, set()
    try:
        with Instance(clusters, program) as instance:
            for step in case.steps(instance, size):
                usage = usages[step.title] = measure_step(instance, step.action, idle)
                if step.is_flat:
                    flat.add(step.title)
                if usage.has_timed_out:
                    # The worker may still be busy, which would count against the next step.
                    break
    except FAILURES as error:
        usages["preparation"] = Usage(failure=repr(error))
    return usages, flat


def flags(usual, large, is_flat, idle_mb):
    """Returns what is wrong with a step, given its usage at both sizes."""
    if failure := usual.failure or large.failure:
        return ["failed: " + " ".join(failure.replace("|", " ").split())[:200]]
    if not usual.seconds:
        return []
    growths = [("CPU", large.cpu_ms / max(usual.cpu_ms, LEAST_MS), FLAT_LIMIT if is_flat else LINEAR_LIMIT),
               ("memory", (large.mb - idle_mb) / max(usual.mb - idle_mb, LEAST_MB), LINEAR_LIMIT),
               ("CPU of the tool", large.tool_cpu_ms / max(usual.tool_cpu_ms, LEAST_MS), LINEAR_LIMIT),
               ("memory of the tool", large.tool_mb / max(usual.tool_mb, LEAST_MB), LINEAR_LIMIT)]
    found = [f"{name} grows {growth:.0f} times" for name, growth, limit in growths if growth > limit]
    return found + ["stalls other clients"] * (large.stall_ms > LONGEST_STALL_MS)


def cells(usual, large):
    pairs = [(usual.cpu_ms, large.cpu_ms), (usual.mb, large.mb), (usual.stall_ms, large.stall_ms),
             (usual.tool_cpu_ms, large.tool_cpu_ms), (usual.tool_mb, large.tool_mb)]
    return [f"{first:,.0f}; {second:,.0f}" if first or second else "" for first, second in pairs]


def measure_case(case, run, rounds, idle):
    """Returns for each step its title, its usage at both sizes, and its flags. A case with flags gets further rounds, unless it has failed."""
    usuals, larges = {}, {}
    for _ in range(rounds):
        flat = set()
        for size, best in ((case.usual, usuals), (case.usual * FACTOR, larges)):
            usages, flat_steps = run(case, size)
            best |= {title: usage.best(best.get(title, usage)) for title, usage in usages.items()}
            flat |= flat_steps
        # After a failure, a step may be missing at one size.
        pairs = {title: (usuals.get(title, Usage()), larges.get(title, Usage())) for title in usuals | larges}
        rows = [(title, *pair, flags(*pair, title in flat, idle.mb)) for title, pair in pairs.items()]
        if not any(found for *_, found in rows) or any(usage.failure for pair in pairs.values() for usage in pair):
            break
    return rows


def measure(options, targets):
    results, flagged = {}, []
    with contextlib.ExitStack() as stack:
        # The second primary is for the replicating modes.
        clusters = [stack.enter_context(Servers(options.bin, options.cluster, 1, standbys, [f"listen_addresses = '{','.join(ADDRESSES)}'"]))
                    for standbys in (1, 0)]
        for servers in clusters:
            create_schema(servers)
        with Instance(clusters, targets.program) as instance:
            instance.start()
            idle = measure_step(instance, partial(time.sleep, IDLE_SECONDS), Usage(seconds=1))
        print_head(f"growth: the usual size; {FACTOR} times that", "case", "usual size", "step", "CPU ms", "peak MB", "longest stall, ms",
                   "tool: CPU ms", "tool: MB", "flags")
        for case in (case for case in CASES if re.search(options.loads, case.title)):
            for title, usual, large, found in measure_case(case, partial(run_case, clusters, targets.program, idle), options.rounds, idle):
                results[f"{case.title}: {title}"] = {"usual": dataclasses.asdict(usual), "large": dataclasses.asdict(large), "flags": found}
                flagged += [(case.title, title, flag) for flag in found]
                print_row(case.title, f"{case.usual:,}", title, *cells(usual, large), ", ".join(found))
    print_head(f"growth: {len(flagged)} flags in {len(results)} steps", "case", "step", "flag")
    for row in flagged:
        print_row(*row)
    return results
