"""Starts the targets: new servers, and a pooler in front of them. Does not depend on a particular suite."""
import contextlib
import os
import pathlib
import random
import shutil
import signal
import socket
import subprocess
import tempfile
import time
import urllib.request

import psycopg2

CLUSTER = pathlib.Path(__file__).resolve().parents[2] / "scripts/cluster"
HOST, USER, PASSWORD = "127.0.0.1", "postgres", "secret"
# PASSWORD with only 64 iterations. Tests of asyncpg allow 100 ms for a login, and on a slow machine, the driver itself needs
# 80 ms for the usual 4,096.
VERIFIER = "SCRAM-SHA-256$64:c2FsdHNhbHQ=$lF568MlE7/iKcIkos8HVhZlxsCXdgdQUxngFlkBrAvU=:XSbyaRkrxjKLEXlcXWsw6GX6NJkn6sYcnaYbDMSRVmU="


def free_port():
    """Returns a free port below the range that the kernel uses for outgoing connections."""
    while True:
        port = random.randrange(20000, 32000)
        with socket.socket() as probe:
            if probe.connect_ex((HOST, port)):
                return port


def execute(port, database, *statements):
    with contextlib.closing(psycopg2.connect(host=HOST, port=port, user=USER, password=PASSWORD, dbname=database)) as connection:
        connection.autocommit = True
        for statement in statements:
            connection.cursor().execute(statement)


def wait_for(port, database, statement="SELECT 1"):
    """Repeats the statement until it succeeds."""
    deadline = time.monotonic() + 60
    while True:
        try:
            return execute(port, database, statement)
        except psycopg2.Error:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.1)


class Direct(contextlib.ExitStack):
    """PostgreSQL alone. Leaving the context stops all processes, and copies their logs to the directory `logs`."""
    standbys = 0

    def __init__(self, program, logs):
        super().__init__()
        self.program = program
        self.logs = logs

    def start(self, databases, setup):
        """Starts the target with these databases, and runs the statements of `setup` in the first one."""
        self.directory = pathlib.Path(tempfile.mkdtemp(prefix="pgbalancer-suites-"))
        self.callback(subprocess.run, [CLUSTER, "down", self.directory])
        self.callback(lambda: [shutil.copy(log, self.logs) for log in self.directory.glob("*.log")])
        self.port = free_port()
        # Rails creates a foreign server without port and password, so postgres_fdw takes them from the environment.
        subprocess.run([CLUSTER, "up", self.directory, str(self.standbys)], check=True,
                       env={**os.environ, "PORTS": str(self.port), "PGPORT": str(self.port), "PGHOST": HOST, "PGPASSWORD": PASSWORD})
        self.nodes = [int(port) for port in (self.directory / "nodes").read_text().split()[1::2]]
        execute(self.port, "postgres", f"ALTER ROLE {USER} PASSWORD '{VERIFIER}'",
                *(f"CREATE DATABASE {name}" for name in databases if name != "postgres"))
        execute(self.port, databases[0], *setup)
        for node, port in enumerate(self.nodes):
            wait_for(port, databases[-1])
            (self.directory / f"node{node}/pg_hba.conf").write_text("host replication all all trust\nhost all all all md5\n")
            execute(port, "postgres", "SELECT pg_reload_conf()")
        self.start_pooler()
        wait_for(self.port, "postgres")

    def start_pooler(self):
        """Starts the pooler, and sets `port` to its port."""

    def discard_sessions(self):
        """Removes the session state that earlier clients have left."""

    def summary(self):
        """Returns a remark about the run."""
        return ""

    def spawn(self, *command):
        with open(self.directory / "pooler.log", "w") as log:
            process = subprocess.Popen(command, stdout=log, stderr=log)
        self.callback(process.wait)
        self.callback(process.send_signal, signal.SIGQUIT)


class Pgbouncer(Direct):
    """pgbouncer in transaction mode, with the pool size of the recommended profile."""

    def start_pooler(self):
        self.port = free_port()
        (self.directory / "users").write_text(f'"{USER}" "{PASSWORD}"\n')
        (self.directory / "pgbouncer.ini").write_text(f"""[databases]
* = host={HOST} port={self.nodes[0]}
[pgbouncer]
listen_addr = {HOST}
listen_port = {self.port}
unix_socket_dir =
auth_type = md5
auth_file = {self.directory}/users
auth_user = {USER}
admin_users = {USER}
pool_mode = transaction
default_pool_size = 40
max_client_conn = 500
max_prepared_statements = 200
ignore_startup_parameters = extra_float_digits
""")
        self.spawn("pgbouncer", *(["-u", "postgres"] if os.geteuid() == 0 else []), self.directory / "pgbouncer.ini")

    def discard_sessions(self):
        # Otherwise one temporary table fails many later tests, which would excuse their failures through pgbalancer.
        execute(self.port, "pgbouncer", "RECONNECT")


class Pgbalancer(Direct):
    """pgbalancer with the files of `pgbalancer init`, a primary and a standby."""
    standbys = 1
    settings = ""

    def start_pooler(self):
        self.port, self.rest_port = free_port(), free_port()
        file = self.directory / "pgbalancer.conf"
        init = [self.program, "-f", file, "init", "-U", "pgbalancer"]
        execute(self.nodes[0], "postgres", f"CREATE ROLE pgbalancer LOGIN PASSWORD '{PASSWORD}'",
                subprocess.check_output([*init, "--print-sql"], text=True))
        wait_for(self.nodes[1], "postgres", "SELECT 'pgbalancer'::regnamespace")
        with open(self.directory / "init.log", "w") as log:
            subprocess.run([*init, f"--primary={HOST}:{self.nodes[0]}", f"--standby={HOST}:{self.nodes[1]}", "--promote=nobody"],
                           env={**os.environ, "PGPASSWORD": PASSWORD}, stdout=log, stderr=log, check=True)
        file.write_text(f"""{file.read_text()}
listen_addresses = '{HOST}'
ssl = off
port = {self.port}
pcp_port = {free_port()}
rest_api_port = {self.rest_port}
unix_socket_directories = '{self.directory}'
pcp_socket_dir = '{self.directory}'
pid_file_name = '{self.directory}/pgbalancer.pid'
logdir = '{self.directory}'
{self.settings}
""")
        self.spawn(self.program, "-n", "-f", file)


class Batches(Pgbalancer):
    """The same, but each read is prepared if it may, and waiting reads form batches."""
    settings = "debug_batches = on"

    def summary(self):
        with urllib.request.urlopen(f"http://{HOST}:{self.rest_port}/metrics") as metrics:
            count = sum(float(line.split()[-1]) for line in metrics if line.startswith(b"pgbalancer_batched_"))
        return f", {count:.0f} statements in batches"


TARGETS = {"direct": Direct, "pgbouncer": Pgbouncer, "pgbalancer": Pgbalancer, "batches": Batches}
