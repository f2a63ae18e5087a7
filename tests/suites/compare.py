"""Runs the test suites of drivers through pgbalancer, and repeats the failed tests directly and through pgbouncer.

The suites are those of psycopg2, asyncpg, pgx, lib/pq, Rails' PostgreSQL adapter and PDO, which scripts/suites unpacks from Debian's packages
to target/suites. psycopg 3 is missing, because its package on PyPI has no tests. Each target has new servers:

  direct      PostgreSQL alone
  pgbouncer   transaction mode with prepared statements; new server connections for each test, except for Rails
  pgbalancer  the files of `pgbalancer init`, a primary and a standby
  batches     the same with `debug_batches = on`, which prepares and batches reads without measuring them

The run fails if a test passes directly and through pgbouncer but not through pgbalancer, unless known.txt lists it.
The output of failed tests and the server logs stay in target/suites/results/SUITE/TARGET.
"""
import argparse
import contextlib
import multiprocessing
import pathlib
import re
import signal
import sys
import time

from drivers import HERE, SUITES
from targets import TARGETS

MAX_KNOWN = 10
OWN_TARGETS = ["pgbalancer", "batches"]
# A broken pgbouncer would excuse all failures, so it also gets one in so many of the tests that have passed.
SAMPLE = 20


def parse_options():
    parser = argparse.ArgumentParser(prog="scripts/suites", description=__doc__)
    parser.add_argument("--program", required=True, help=argparse.SUPPRESS)
    parser.add_argument("--installed", required=True, type=lambda path: pathlib.Path(path).resolve(), help=argparse.SUPPRESS)
    parser.add_argument("--suites", nargs="+", choices=SUITES, default=list(SUITES), help="default: all")
    parser.add_argument("--tests", metavar="PATTERN", default="", help="run only tests with this regular expression in their names")
    parser.add_argument("--seconds", type=int, default=20, help="time limit of a test (default: %(default)s)")
    return parser.parse_args()


def run(options, suite_name, target_name, is_selected):
    """Runs the selected tests of a suite on new servers. Returns those that have passed, and the others."""
    started = time.monotonic()
    kind = SUITES[suite_name]
    logs = options.installed / "results" / suite_name / target_name
    logs.mkdir(parents=True, exist_ok=True)
    passed, failed = set(), set()
    with TARGETS[target_name](options.program, logs) as target:
        target.start(kind.databases, kind.setup)
        suite = target.enter_context(contextlib.closing(kind(options.installed, target.port, logs)))
        log = target.enter_context(open(logs / "failures.txt", "w", buffering=1, errors="replace"))
        for test in filter(is_selected, suite.list_tests()):
            if not suite.keeps_connection:
                target.discard_sessions()
            result, output = suite.run(test, options.seconds * (6 if test in suite.long_tests else 1))
            if result == "passed":
                passed.add(test)
            else:
                failed.add(test)
                print(f"##### {test} {result} at {time.strftime('%X')}\n{output}", file=log)
        seconds = time.monotonic() - started
        print(f"{suite_name}, {target_name}: {len(passed | failed)} tests in {seconds:.0f} s{target.summary()}", flush=True)
    return passed, failed


def read_known():
    """Returns the reasons in known.txt by suite and test."""
    known = {}
    for line in (HERE / "known.txt").read_text().splitlines():
        if line and not line.startswith("#"):
            entry = re.fullmatch(r"(\S+) +(.+?) +# +(\S.*)", line)
            if not entry or entry[1] not in SUITES:
                sys.exit(f"invalid line in known.txt: {line}")
            known[entry[1], entry[2]] = entry[3]
    if len(known) > MAX_KNOWN:
        sys.exit(f"known.txt lists more than {MAX_KNOWN} tests")
    return known


def compare(options, suite, known):
    """Runs a suite on all targets, and prints the differences. Returns the reasons to fail the run."""
    results = {target: run(options, suite, target, re.compile(options.tests).search) for target in OWN_TARGETS}
    passed = set.intersection(*(good for good, _ in results.values()))
    # This includes the tests that skip themselves, and those that only one target has listed.
    others = set.union(*(good | bad for good, bad in results.values())) - passed

    # Only a test that passes directly counts as failed.
    failed, _ = run(options, suite, "direct", others.__contains__)
    sample = set(sorted(passed)[::SAMPLE])
    by_pgbouncer, excused = run(options, suite, "pgbouncer", (failed | sample).__contains__)
    only = failed - excused

    count = len(passed | failed)
    lines = [f"{suite}: of {count} tests, {len(failed)} fail through pgbalancer or in batches, and {len(only)} ONLY there"]
    for test in sorted(only) + sorted(failed - only):
        targets = ", ".join(target for target in OWN_TARGETS if test not in results[target][0])
        lines.append(f"  {'ONLY' if test in only else '':4} {test} ({targets}) {known.get((suite, test), '')}".rstrip())
    print("\n".join(lines), flush=True)

    problems = []
    if unlisted := [test for test in only if (suite, test) not in known]:
        problems.append(f"{len(unlisted)} tests fail only through pgbalancer, and are not in known.txt")
    if count < (1 if options.tests else SUITES[suite].minimum):
        problems.append(f"only {count} tests pass on any target")
    if not options.tests and len(sample - by_pgbouncer) > len(sample) / 4:
        problems.append("too many tests fail through pgbouncer")
    return [f"{suite}: {problem}" for problem in problems]


def main():
    # SIGTERM must stop the servers, too.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    options = parse_options()
    known = read_known()

    # A suite runs one test at a time, so it needs one processor. After Ctrl-C, the pool ends its workers with SIGTERM.
    with multiprocessing.get_context("fork").Pool(initializer=signal.signal, initargs=(signal.SIGINT, lambda *_: None)) as pool:
        problems = pool.starmap(compare, [(options, suite, known) for suite in options.suites], chunksize=1)
        pool.close()
        pool.join()
    sys.exit("\n".join(sum(problems, [])) or 0)


if __name__ == "__main__":
    main()
