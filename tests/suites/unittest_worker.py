"""Runs the tests in ./tests of the Python driver named by the argument. WorkerSuite in drivers.py describes the protocol."""
import importlib
import json
import os
import sys
import unittest


def flatten(suite):
    for test in suite:
        yield from flatten(test) if isinstance(test, unittest.TestSuite) else [test]


def main():
    answers = os.fdopen(os.dup(1), "w", buffering=1)
    os.dup2(2, 1)
    # The installed driver must be loaded first: the one next to the tests is not compiled.
    importlib.import_module(sys.argv[1])
    found = unittest.defaultTestLoader.discover("tests", "test_*.py", ".")
    tests = {test.id().removeprefix("tests."): test for test in flatten(found)}
    print(json.dumps(list(tests)), file=answers)
    for line in sys.stdin:
        result = unittest.TestSuite([tests[line.strip()]]).run(unittest.TestResult())
        status = "failed" if not result.wasSuccessful() else "skipped" if result.skipped else "passed"
        output = "\n".join(text for _, text in result.errors + result.failures + result.skipped)
        print(json.dumps([status, output]), file=answers)


if __name__ == "__main__":
    main()
