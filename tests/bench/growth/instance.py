"""The pgbalancer of one case and size, and the interfaces through which users call it."""
import contextlib
import http.client
import json
import os
import pathlib
import shlex
import shutil
import socket
import subprocess
import tempfile
import time

from accounts import kibibytes
from servers import free_port
from targets import Targets

from .wire import TIME_LIMIT, Session

FAILURES = (RuntimeError, OSError, EOFError, http.client.HTTPException)
TARGET, DATABASE = "sample-file", "growth"
# The servers listen on all of these, so that one standby can stand for many nodes.
ADDRESSES = [f"127.0.0.{number}" for number in range(1, 41)]
SCHEMA = """
CREATE TABLE items (id int PRIMARY KEY, name text);
INSERT INTO items SELECT id, 'item ' || id FROM generate_series(0, 999) id;
CREATE TABLE notes (item int, body text);
CREATE TABLE orders (id serial, item int, created timestamptz DEFAULT now(), changed timestamptz DEFAULT now());
ANALYZE items"""


def create_schema(servers):
    servers.sql(servers.ports[0], SCHEMA, "template1")
    servers.sql(servers.ports[0], f"CREATE DATABASE {DATABASE}")
    servers.catch_up()


class Instance(contextlib.ExitStack):
    """Has a directory of its own, so that it finds no state files of other cases. On exit, it undoes all that the case has set up."""

    def __init__(self, clusters, program):
        super().__init__()
        self.clusters, self.servers, self.program = clusters, clusters[0], program
        self.directory = pathlib.Path(tempfile.mkdtemp(dir=self.servers.directory))
        self.callback(shutil.rmtree, self.directory)
        self.targets = Targets(self.servers, program, directory=self.directory)
        self.targets.settling = 0
        self.rest_port, self.pcp_port = free_port(), free_port()
        self.database, self.nodes = DATABASE, self.servers.ports
        self.port, self.roots, self.workers, self.bystander = None, [], [], None

    def start(self, *lines):
        """Starts pgbalancer with these further parameters, and waits until it has read the schema."""
        self.targets.more = ["num_init_children = 1", "sessions_per_child = 12000", f"rest_api_port = {self.rest_port}",
                             f"pcp_port = {self.pcp_port}", "pgbouncer_admin_users = postgres", *lines]
        ports, self.roots = self.enter_context(self.targets.running(TARGET, 0, self.nodes))
        if not ports:
            raise RuntimeError(f"could not start: {(self.directory / f'{TARGET}.log').read_text()[-200:]}")
        self.port = ports[0]
        self.bystander = self.connect()
        self.bystander.run("simple", ["TABLE items LIMIT 1"] * 5)
        self.workers = [worker["pid"] for worker in json.loads(self.rest("GET", "processes"))["processes"]]

    def use_own_database(self, statements=()):
        """Gives the case a database in which it may run DDL, and runs these statements there, bypassing pgbalancer."""
        self.database = self.enter_context(self.servers.copy("own", "template1"))
        self.run_directly(statements)

    def run_directly(self, statements):
        with contextlib.closing(Session(self.servers.ports[0], user="postgres", database=self.database)) as session:
            session.run("pipeline with syncs", list(statements) or [""])
        self.servers.catch_up()

    def connect(self, **startup):
        session = Session(self.port, **{"user": "postgres", "database": self.database, **startup})
        self.callback(session.close)
        return session

    def call(self, request):
        """Sends a request through the interface that its first word names. `CONF` stands for the configuration file."""
        first, _, rest = request.partition(" ")
        if first in ("GET", "POST"):
            path, _, body = rest.partition(" ")
            self.rest(first, path, json.loads(body or "null"))
        elif first in ("SHOW", "PGPOOL", "console"):
            with contextlib.closing(self.connect(database="pgbouncer") if first == "console" else self.connect()) as session:
                session.sql(request.removeprefix("console "))
        else:
            return self.run_tool(first, shlex.split(rest.replace("CONF", f"{TARGET}.conf")))
        return None

    @property
    def rest_socket(self):
        """The user of the service needs no login here."""
        return f"{self.directory}/.s.PGREST.{self.rest_port}"

    def rest(self, method, path, body=None):
        with contextlib.closing(http.client.HTTPConnection("localhost", self.rest_port)) as connection:
            connection.sock = socket.socket(socket.AF_UNIX)
            connection.sock.settimeout(TIME_LIMIT)
            connection.sock.connect(self.rest_socket)
            connection.request(method, path if path == "/metrics" else f"/api/v1/{path}", body and json.dumps(body),
                               {"Content-Type": "application/json"})
            response = connection.getresponse()
            answer = response.read()
        if response.status != 200:
            raise RuntimeError(f"status {response.status}: {answer}")
        return answer

    def post(self, path, body):
        self.rest("POST", path, body)

    def run_tool(self, name, arguments):
        """Runs pgbalancer under the name of one of its tools. Returns the CPU time in ms and the peak memory in MB."""
        address = {"bctl": ["-H", f"unix:{self.rest_socket}"], "pgbalancer": []}.get(
            name, ["-h", "127.0.0.1", "-p", str(self.pcp_port), "-U", "bench", "-w"])
        with tempfile.TemporaryFile() as output, subprocess.Popen(
                [name, *address, *arguments], executable=self.program, cwd=self.directory, env=self.targets.pcp_environment(),
                stdin=subprocess.DEVNULL, stdout=output, stderr=output) as tool:
            # ru_maxrss would include the memory that this script had when it started the tool.
            peak, until = 0, time.monotonic() + TIME_LIMIT
            while not (ended := os.wait4(tool.pid, os.WNOHANG))[0]:
                if time.monotonic() > until:
                    tool.kill()
                    raise TimeoutError(name)
                peak = max(peak, kibibytes(tool.pid, "status", "VmHWM"))
                time.sleep(0.002)
            _, status, used = ended
            tool.returncode = os.waitstatus_to_exitcode(status)
            # The doctor exits with 1 because of what it finds on these servers, such as fsync = off.
            if tool.returncode not in (0, int("doctor" in arguments)):
                output.seek(0)
                raise RuntimeError(f"exit code {tool.returncode}: {output.read()[-200:]}")
        return 1000 * (used.ru_utime + used.ru_stime), peak / 1024

    def wait_until(self, condition):
        until = time.monotonic() + TIME_LIMIT
        while not condition():
            if time.monotonic() > until:
                raise TimeoutError("the state that the case needs was not reached")
            time.sleep(0.2)
