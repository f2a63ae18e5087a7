"""Temporary cluster for the measurements: a primary and its standbys."""
import contextlib
import os
import pathlib
import shutil
import socket
import subprocess
import tempfile
import time

SECRET = "bench-secret"

# "bencher" and its members log in with SCRAM, "postgres" without a password.
HBA = """local all all trust
host all +bencher 127.0.0.1/32 scram-sha-256
host all all 127.0.0.1/32 trust
host replication all 127.0.0.1/32 trust
"""


def free_port():
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return probe.getsockname()[1]


def answers(port):
    try:
        socket.create_connection(("127.0.0.1", port), 1).close()
        return True
    except OSError:
        return False


class Servers:
    def __init__(self, bin, script, scale=10, standbys=2, settings=()):
        self.standbys = standbys
        self.settings = settings
        self.scale = scale
        self.bin = bin
        self.script = script
        self.directory = pathlib.Path(tempfile.mkdtemp(prefix="pgbalancer-bench."))
        os.chmod(self.directory, 0o777)
        self.ports = []

    def __enter__(self):
        try:
            self.start()
        except BaseException:
            self.__exit__()
            raise
        return self

    def start(self):
        cluster, hba = str(self.directory / "cluster"), self.directory / "hba.conf"
        hba.write_text(HBA)
        subprocess.run([self.script, "up", cluster, str(self.standbys), str(hba)], check=True, stdout=subprocess.DEVNULL)
        lines = pathlib.Path(cluster, "nodes").read_text().splitlines()
        self.ports = [int(line.split()[1]) for line in lines]
        self.make_certificate()
        for id, port in enumerate(self.ports):
            for name, file in zip(("ssl_cert_file", "ssl_key_file"), self.certificate):
                self.sql(port, f"ALTER SYSTEM SET {name} = '{file}'")
            self.sql(port, "ALTER SYSTEM SET ssl = on")
            self.sql(port, "ALTER SYSTEM SET log_statement = 'none'")
            self.sql(port, "ALTER SYSTEM SET max_connections = 3500")
            for setting in self.settings:
                self.sql(port, f"ALTER SYSTEM SET {setting}")
            self.control(id, "restart")
        # Not the database postgres: pgpool-II and pgbalancer do not pool connections to it.
        self.sql(self.ports[0], "CREATE DATABASE bench")
        subprocess.run([f"{self.bin}/pgbench", *self.at(self.ports[0]), "-i", "-q", "-s", str(self.scale), "bench"],
                       check=True, capture_output=True)
        self.sql(self.ports[0], f"CREATE USER bencher PASSWORD '{SECRET}'")
        self.sql(self.ports[0], "GRANT ALL ON ALL TABLES IN SCHEMA public TO bencher", "bench")
        self.sql(self.ports[0], "CREATE UNLOGGED TABLE bulk (line text)", "bench")

    def control(self, id, action, environment=None):
        """Starts, stops or restarts a server."""
        node = self.directory / f"cluster/node{id}"
        command = [f"{self.bin}/pg_ctl", "-D", str(node), "-l", f"{node}.log", "-w", "-s", "-m", "fast", action]
        subprocess.run(self.as_server(command), check=True, cwd=self.directory, env=environment)

    def make_certificate(self):
        """Creates a certificate and key for all programs (RSA, 2,048 bits, as is usual for PostgreSQL)."""
        self.certificate = [str(self.directory / name) for name in ("server.crt", "server.key")]
        cert, key = self.certificate
        subprocess.run(self.as_server(["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", "2", "-subj",
                                       "/CN=localhost", "-keyout", key, "-out", cert]), check=True, capture_output=True)
        os.chmod(key, 0o600)

    def __exit__(self, *_):
        subprocess.run([self.script, "down", str(self.directory / "cluster")], check=False)
        shutil.rmtree(self.directory, ignore_errors=True)

    def as_server(self, command):
        if os.getuid() != 0:
            return command
        return ["setpriv", "--reuid", "postgres", "--regid", "postgres", "--init-groups", *command]

    def at(self, port, user="postgres"):
        return ["-h", "127.0.0.1", "-p", str(port), "-U", user]

    def psql(self, port, text, database="postgres"):
        return [f"{self.bin}/psql", "-X", "-q", "-A", "-t", *self.at(port), "-d", database, "-c", text]

    def sql(self, port, text, database="postgres"):
        subprocess.run(self.psql(port, text, database), check=True, stdout=subprocess.DEVNULL)

    def value(self, text):
        """Returns the result of a query on the primary."""
        return subprocess.run(self.psql(self.ports[0], text), check=True, capture_output=True, text=True).stdout.strip()

    @contextlib.contextmanager
    def copy(self, name, template="bench"):
        """Copies a database, which must not be in use."""
        self.sql(self.ports[0], f"CREATE DATABASE {name} TEMPLATE {template}")
        yield name
        self.sql(self.ports[0], f"DROP DATABASE {name} WITH (FORCE)")

    def catch_up(self):
        """Waits until the standbys have all commits."""
        while int(self.value("SELECT count(*) FROM pg_stat_replication WHERE replay_lsn >= pg_current_wal_flush_lsn()")) < self.standbys:
            time.sleep(0.1)

    def pids(self):
        files = sorted((self.directory / "cluster").glob("node*/postmaster.pid"))
        return [int(file.read_text().splitlines()[0]) for file in files]
