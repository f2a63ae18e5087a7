"""Lists and runs the tests of each driver. A suite knows only the port of its target."""
import contextlib
import json
import os
import pathlib
import re
import select
import signal
import subprocess
import sys

from targets import HOST, PASSWORD, USER

HERE = pathlib.Path(__file__).resolve().parent
# Time in which a worker must load its tests and their schema, in seconds.
LOAD_LIMIT = 300


def kill(process):
    """Kills a process and its children."""
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()


class Suite:
    """The tests of one driver. `installed` is the directory that scripts/need has filled."""
    # If fewer tests pass, the installation is broken.
    minimum = 1
    # Tests with so many statements that they get six times the time limit.
    long_tests = []
    databases = ["test"]
    setup = ["CREATE EXTENSION hstore"]
    # True if all tests share a connection.
    keeps_connection = False

    def __init__(self, installed, port, logs):
        self.installed = installed
        self.port = port
        self.logs = logs
        self.dsn = f"host={HOST} port={port} user={USER} password={PASSWORD} dbname={self.databases[0]}"
        self.environment = {"PATH": os.environ["PATH"], "HOME": str(logs), "LANG": "C.UTF-8"}
        self.prepare()

    def prepare(self):
        """Sets the commands and the environment."""

    def list_tests(self):
        """Returns the names of all tests."""
        raise NotImplementedError

    def run(self, test, seconds):
        """Runs a test with a time limit. Returns "passed", "failed" or "skipped", and its output."""
        raise NotImplementedError

    def close(self):
        """Ends the remaining processes."""

    def set_libpq_variables(self):
        self.environment.update(PGHOST=HOST, PGPORT=str(self.port), PGUSER=USER, PGPASSWORD=PASSWORD, PGDATABASE=self.databases[0])

    def spawn(self, command, directory, stderr=subprocess.STDOUT):
        return subprocess.Popen(command, cwd=directory, env=self.environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE,
                                stderr=stderr, text=True, errors="replace", process_group=0)

    def run_command(self, command, directory, seconds, passed, skipped):
        """Runs a test as a process. `passed` and `skipped` are patterns for its output."""
        process = self.spawn(command, directory)
        try:
            output, _ = process.communicate(timeout=seconds)
        except subprocess.TimeoutExpired:
            return "failed", f"no result within {seconds} s"
        finally:
            kill(process)
        for result, pattern in ("passed", passed), ("skipped", skipped):
            if process.returncode == 0 and re.search(pattern, output, re.MULTILINE):
                return result, output
        return "failed", output


class WorkerSuite(Suite):
    """A suite that is too slow to load for each test.

    The worker `command` prints the names of all tests. Then it reads one name per line, and answers with result and output.
    Each answer is a line of JSON. A worker that hangs or ends is replaced.
    """
    worker = None

    def list_tests(self):
        with open(self.logs / "worker.log", "a") as log:
            self.worker = self.spawn(self.command, self.directory, log)
        if not (tests := self.receive(LOAD_LIMIT)):
            raise RuntimeError(f"could not load the tests: see {log.name}")
        return tests

    def run(self, test, seconds):
        if not self.worker:
            self.list_tests()
        print(test, file=self.worker.stdin, flush=True)
        return self.receive(seconds) or ("failed", f"the worker has ended, or gave no result within {seconds} s")

    def receive(self, seconds):
        if select.select([self.worker.stdout], [], [], seconds)[0] and (line := self.worker.stdout.readline()):
            return json.loads(line)
        self.close()
        return None

    def close(self):
        if self.worker:
            kill(self.worker)
        self.worker = None


class Psycopg2(WorkerSuite):
    minimum = 700
    databases = ["psycopg2_test"]

    def prepare(self):
        self.directory = self.installed / "source/psycopg2"
        self.command = [sys.executable, HERE / "unittest_worker.py", "psycopg2"]
        self.set_libpq_variables()
        self.environment.update(PSYCOPG2_TESTDB_HOST=HOST, PSYCOPG2_TESTDB_PORT=str(self.port), PSYCOPG2_TESTDB_USER=USER)


class Asyncpg(WorkerSuite):
    minimum = 250
    databases = ["postgres"]
    setup = []

    def prepare(self):
        self.directory = self.installed / "source/asyncpg"
        self.command = [sys.executable, HERE / "unittest_worker.py", "asyncpg"]
        self.set_libpq_variables()


class Rails(WorkerSuite):
    minimum = 690
    long_tests = ["PostgresqlEnumTest.test_schema_dump_scoped_to_schemas", "PostgresqlHstoreTest.test_disable_enable_hstore"]
    databases = ["activerecord_unittest", "activerecord_unittest2"]
    setup = []
    keeps_connection = True

    def prepare(self):
        self.directory = self.installed / "source/rails/activerecord"
        self.command = [self.installed / "bin/ruby", "-Itest", HERE / "rails_worker.rb"]
        self.set_libpq_variables()
        # Ruby searches its libraries below /usr, where they are not installed.
        self.environment.update(
            RUBYLIB=self.search_path("lib/ruby/vendor_ruby", "lib/*/ruby/vendor_ruby/3*", "lib/ruby/3*", "lib/*/ruby/3*"),
            GEM_PATH=self.search_path("share/rubygems-integration/*", "lib/*/rubygems-integration/*", "lib/ruby/gems/*"),
            ARCONN="postgresql")

    def search_path(self, *patterns):
        return ":".join(str(path) for pattern in patterns for path in (self.installed / "interpreters/usr").glob(pattern))


class GoSuite(Suite):
    """Tests are named PACKAGE/FUNCTION. A function with subtests counts as one test."""

    def build(self, source, packages, **variables):
        """Compiles the tests of the packages, unless that is done."""
        self.source = source
        self.packages = packages
        environment = {**self.environment, "GOCACHE": self.installed / "go/cache", "CGO_ENABLED": "0", **variables}
        for package in packages:
            if not (source / package / "suite.test").exists():
                subprocess.run([self.installed / "go/usr/bin/go", "test", "-c", "-vet=off", "-o", "suite.test"],
                               cwd=source / package, env=environment, check=True)

    def list_tests(self):
        return [os.path.join(package, name) for package in self.packages
                for name in subprocess.check_output([self.source / package / "suite.test", "-test.list=^Test"],
                                                    env=self.environment, text=True).split()]

    def run(self, test, seconds):
        package, name = os.path.split(test)
        # The time limit of Go comes first, since it prints where the test waits.
        return self.run_command(["./suite.test", "-test.v", f"-test.run=^{name}$", "-test.parallel=10", f"-test.timeout={seconds}s"],
                                self.source / package, seconds + 5, "^--- PASS", "^--- SKIP")


class Pgx(GoSuite):
    minimum = 620
    long_tests = ["TestListenNotifyWhileBusyIsSafe", "pgconn/TestConnExecBatchHuge", "pgconn/TestCancelRequestContextWatcherHandler",
                  "pgconn/TestConnStress", "pgtype/TestNumericCodecFuzz"]
    databases = ["pgx_test"]
    setup = ["CREATE EXTENSION hstore", "CREATE EXTENSION ltree", "CREATE DOMAIN uint64 AS numeric(20, 0)"]

    def prepare(self):
        path = self.installed / "go/usr/share/gocode"
        packages = ["", "pgconn", "pgproto3", "pgtype", "pgtype/zeronull", "pgxpool", "stdlib", "tracelog"]
        self.build(path / "src/github.com/jackc/pgx/v5", packages, GOPATH=path, GO111MODULE="off")
        for name in "DATABASE", "TCP_CONN_STRING", "SCRAM_PASSWORD_CONN_STRING", "PGBOUNCER_CONN_STRING":
            self.environment[f"PGX_TEST_{name}"] = self.dsn

    def list_tests(self):
        # The other tests of pgproto3 open no connection, and some fill gigabytes of memory.
        return [test for test in super().list_tests() if not test.startswith("pgproto3/") or test == "pgproto3/TestTrace"]


class Pq(GoSuite):
    minimum = 190
    databases = ["pqgotest"]

    def prepare(self):
        self.build(self.installed / "source/golang-github-lib-pq", ["", "hstore"])
        self.set_libpq_variables()
        self.environment["PGSSLMODE"] = "disable"


class Pdo(Suite):
    minimum = 145

    def prepare(self):
        self.source = self.installed / "source/php8.4/ext"
        self.php = self.installed / "bin/php8.4"
        extensions = next(self.installed.glob("interpreters/usr/lib/php/*/pdo.so")).parent
        (self.logs / "php.ini").write_text(f"extension_dir = {extensions}\nextension = pdo\nextension = pdo_pgsql\n")
        self.environment.update(PHPRC=self.logs, PHP_INI_SCAN_DIR="", TEST_PHP_EXECUTABLE=self.php, PDO_PGSQL_TEST_DSN=f"pgsql:{self.dsn}",
                                PDOTEST_DSN=f"pgsql:{self.dsn}", REDIR_TEST_DIR=f"{self.source}/pdo/tests/")

    def list_tests(self):
        # common.phpt only runs the tests in pdo/, which are listed one by one.
        return [str(path.relative_to(self.source)) for extension in ("pdo", "pdo_pgsql")
                for path in sorted(self.source.glob(f"{extension}/tests/*.phpt")) if path.name != "common.phpt"]

    def run(self, test, seconds):
        return self.run_command([self.php, "run-tests.php", "-q", "--no-color", "--show-diff", f"ext/{test}"],
                                self.source.parent, seconds, "^Tests passed *: *1", "^Tests skipped *: *1")


SUITES = {"psycopg2": Psycopg2, "asyncpg": Asyncpg, "pgx": Pgx, "pq": Pq, "rails": Rails, "pdo": Pdo}
