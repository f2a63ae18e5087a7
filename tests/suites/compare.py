"""Runs the test suites of drivers on several targets, and compares the results.

The run fails if a test passes directly and through pgbouncer but not through pgbalancer, unless known.txt lists it.
Results, the output of failed tests and the server logs stay in target/suites/results/SUITE/TARGET.
"""
import argparse
import contextlib
import json
import pathlib
import re
import signal
import sys
import time

from drivers import HERE, SUITES
from targets import TARGETS

MAX_KNOWN = 10
BASELINES = ["direct", "pgbouncer"]


def parse_options():
    parser = argparse.ArgumentParser(prog="scripts/suites", description=__doc__)
    parser.add_argument("--program", required=True, help=argparse.SUPPRESS)
    parser.add_argument("--installed", required=True, type=lambda path: pathlib.Path(path).resolve(), help=argparse.SUPPRESS)
    parser.add_argument("--suites", nargs="+", choices=SUITES, default=list(SUITES), help="default: all")
    parser.add_argument("--targets", nargs="*", choices=TARGETS, default=list(TARGETS),
                        help="default: all; the stored results are used for the others")
    parser.add_argument("--tests", metavar="PATTERN", default="", help="run only tests with this regular expression in their names")
    parser.add_argument("--failed", action="store_true", help="run only tests that have passed directly, but not on the target")
    parser.add_argument("--reuse", action="store_true", help="use the stored results of direct and pgbouncer, if there are any")
    parser.add_argument("--seconds", type=int, default=20, help="time limit of a test (default: %(default)s)")
    return parser.parse_args()


class Results:
    """The latest result of each test of a suite on a target."""

    def __init__(self, installed, suite, target):
        self.directory = installed / "results" / suite / target
        self.directory.mkdir(parents=True, exist_ok=True)
        self.file = self.directory / "results.json"
        self.tests = json.loads(self.file.read_text()) if self.file.exists() else {}

    def save(self):
        self.file.write_text(json.dumps(self.tests, indent=1))

    def passed(self):
        return {test for test, result in self.tests.items() if result == "passed"}

    def failures(self, direct):
        """Returns the tests that pass directly, but fail or skip themselves here."""
        return (direct.passed() & self.tests.keys()) - self.passed()


def run(options, suite_name, target_name, results, direct):
    """Runs the selected tests of a suite on new servers, and updates the results."""
    failures = results.failures(direct)
    if options.failed and not failures:
        return
    started = time.monotonic()
    kind = SUITES[suite_name]
    with TARGETS[target_name](options.program, results.directory) as target:
        target.start(kind.databases, kind.setup)
        suite = target.enter_context(contextlib.closing(kind(options.installed, target.port, results.directory)))
        log = target.enter_context(open(results.directory / "failures.txt", "w", buffering=1, errors="replace"))
        names = suite.list_tests()
        results.tests = {test: results.tests[test] for test in names if test in results.tests}
        tests = [test for test in names if re.search(options.tests, test) and (test in failures or not options.failed)]
        for test in tests:
            if not suite.keeps_connection:
                target.discard_sessions()
            results.tests[test], output = suite.run(test, options.seconds * (6 if test in suite.long_tests else 1))
            if results.tests[test] != "passed":
                print(f"##### {test} {results.tests[test]} at {time.strftime('%X')}\n{output}", file=log)
        results.save()
        print(f"{suite_name}, {target_name}: {len(tests)} tests in {time.monotonic() - started:.0f} s{target.summary()}", flush=True)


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


def report(suite, results, known, pattern):
    """Prints the differences among the tests that match the pattern, and returns the reasons to fail the run."""
    passed = {test for test in results["direct"].passed() if re.search(pattern, test)}
    failures = {target: results[target].failures(results["direct"]) & passed for target in TARGETS}
    failed = failures["pgbalancer"] | failures["batches"]
    only = failed - failures["pgbouncer"]
    columns = {"passed directly": passed, "fail: pgbouncer": failures["pgbouncer"], "pgbalancer": failures["pgbalancer"],
               "batches": failures["batches"], "ONLY pgbalancer or batches": only}
    print(f"\n{'':8}", *columns, sep=" | ")
    print(f"{suite:8}", *(f"{len(tests):{len(title)}}" for title, tests in columns.items()), sep=" | ")
    for test in sorted(only) + sorted(failed - only):
        targets = ", ".join(target for target in TARGETS if test in failures[target])
        print(f"  {'ONLY' if test in only else '':4} {test} ({targets}) {known.get((suite, test), '')}".rstrip())
    print(flush=True)

    problems = []
    if unlisted := [test for test in only if (suite, test) not in known]:
        problems.append(f"{len(unlisted)} tests fail only through pgbalancer, and are not in known.txt")
    if len(passed) < (1 if pattern else SUITES[suite].minimum):
        problems.append(f"only {len(passed)} tests pass directly")
    # A broken pgbouncer would excuse all failures.
    if not pattern and len(failures["pgbouncer"]) > len(passed) / 4:
        problems.append("too many tests fail through pgbouncer")
    for target in TARGETS:
        if missing := passed - results[target].tests.keys():
            problems.append(f"{len(missing)} tests have not run on the target {target}")
    return [f"{suite}: {problem}" for problem in problems]


def main():
    # SIGTERM must stop the servers, too.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    options = parse_options()
    known = read_known()
    problems = []
    for suite in options.suites:
        results = {target: Results(options.installed, suite, target) for target in TARGETS}
        for target in options.targets:
            if not (options.reuse and target in BASELINES and results[target].tests):
                run(options, suite, target, results[target], results["direct"])
        problems += report(suite, results, known, options.tests)
    sys.exit("\n".join(problems) or 0)


if __name__ == "__main__":
    main()
