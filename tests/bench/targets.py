"""Targets of the measurements: how each is configured and started."""
import contextlib
import hashlib
import os
import pathlib
import shutil
import signal
import subprocess
import time

from pooling import POOL_SIZE
from servers import SECRET, answers, free_port

# Names and descriptions, in the order of the tables.
ABOUT = {
    "direct": "PostgreSQL alone, the primary",
    "direct-3": "PostgreSQL alone, a third of the clients on each of three servers",
    "relay": "byte relay to the primary, one process with epoll",
    "relay-3": "as relay, a third of the clients on each of three servers",
    "relay-process": "as relay, with one process per client",
    "relay-process-3": "the same with three servers",
    "pgbouncer": "session mode, to the primary",
    "pgpool": "Debian's pgpool-II, reads on three servers",
    "drop-in": "pgbalancer with an unchanged pgpool.conf: one session per process, reads on three servers",
    "sample": "pgbalancer, one worker with many sessions, reads on three servers",
    "sample-2": "the same with two workers",
    "sample-1n": "as sample, with one server",
}

# Further targets, which the part "queries" does not use.
ABOUT_POOLING = {
    "sample-file": "pgbalancer with the recommended profile, as in the sample file: reads on three servers",
    "sample-file-1n": "the same with one server",
    "sample-file-unbatched": "as sample-file, with read_batch_size = 1",
    "earlier": "as sample-file, with the program of --earlier",
    "earlier-1n": "the same with one server",
    "pgbouncer-pool": "transaction mode, 20 connections to the primary",
    "sample-pool": "pgbalancer, one worker with pool_mode = transaction and 20 connections to the primary",
    "batch": "one process that understands only one read, and sends those that wait together",
}

# Cost of routing: all queries go to one of three servers, by routing rules or without load balancing.
ROUTING = ["sample-routed", "sample-unrouted", "drop-in-routed", "drop-in-unrouted", "pgpool-routed", "pgpool-unrouted"]


class Targets:
    def __init__(self, servers, program, earlier="", directory=None):
        self.servers = servers
        self.program = program
        self.earlier = earlier and os.path.abspath(earlier)
        self.directory = directory or servers.directory
        # Seconds that a target gets to finish its start, after its port has opened.
        self.settling = 1
        # Additional configuration of pool targets, and of pgbouncer.
        self.more = []
        self.pgbouncer_more = []
        self.pool_mode = "session"
        self.host = "127.0.0.1"
        # TLS for client connections, and for server connections.
        self.tls = False
        self.server_sslmode = "disable"
        (self.directory / "pool_passwd").write_text(f"bencher:TEXT{SECRET}\n")
        (self.directory / "pool_hba.conf").write_text("host all bencher 127.0.0.1/32 scram-sha-256\n"
                                                      "host all all 127.0.0.1/32 trust\n")
        (self.directory / "pcp.conf").write_text(f"bench:{hashlib.md5(SECRET.encode()).hexdigest()}\n")
        (self.directory / "pcppass").write_text(f"*:*:bench:{SECRET}\n")
        (self.directory / "pcppass").chmod(0o600)

    def pcp_environment(self):
        return {**os.environ, "PCPPASSFILE": str(self.directory / "pcppass")}

    def build_floor(self, names=("relay", "answers", "batch", "delay")):
        source = pathlib.Path(__file__).parent / "floor"
        for name in names:
            subprocess.run(["cc", "-O2", "-o", str(self.directory / name), str(source / f"{name}.c")], check=True)

    def command(self, name, port, clients, nodes=None):
        """Returns the command line of a target, and writes its configuration files.

        With the prefix `earlier:`, the target is the program of --earlier.
        """
        program = self.earlier if name.startswith("earlier") else self.program
        label, name = name, name.removeprefix("earlier:")
        if name == "answers":
            return [str(self.directory / name), str(port)]
        if name == "batch":
            return [str(self.directory / name), str(port), str(self.servers.ports[0]), "1", "64", "bench"]
        if name.startswith("relay"):
            ports = self.servers.ports if name.endswith("-3") else self.servers.ports[:1]
            processes = [str(max(32, clients))] if "process" in name else []
            return [str(self.directory / "relay"), str(port), ",".join(map(str, ports)), *processes]
        if name.startswith("pgbouncer"):
            return self.pgbouncer(name, port, nodes or self.servers.ports)
        nodes = nodes or (self.servers.ports[:1] if name.endswith(("-1n", "-pool")) else self.servers.ports)
        files = ["-a", str(self.directory / "pool_hba.conf"), "-F", str(self.directory / "pcp.conf")]
        processes = [f"num_init_children = {max(32, clients)}"]
        if name.startswith("pgpool"):
            conf = self.pool_conf(name, port, nodes, [*processes, "log_min_messages = error"])
            return ["pgpool", "-n", "-D", "-f", conf, *files]
        if name.startswith("drop-in"):
            lines = processes
        else:
            workers = 2 if name.endswith("-2") else 4 if name.endswith("-4") else 1
            lines = [f"num_init_children = {workers}", "sessions_per_child = 2500", "pool_mode = transaction"]
            if name.startswith(("sample-file", "earlier")):
                # `global` is the default, but only as long as no other target has connections to the same primary.
                lines = ["profile = recommended", f"rest_api_port = {free_port()}", "read_after_write = global"]
            if name.endswith("-unbatched"):
                lines.append("read_batch_size = 1")
            if "-unplaced" in name:
                lines.append("ai_cache_placement = off")
            if name.endswith("-pool"):
                lines = ["num_init_children = 1", "sessions_per_child = 10100", "pool_mode = transaction",
                         f"default_pool_size = {POOL_SIZE}", f"backend_max_connections = {POOL_SIZE}"]
        return [program, "-n", "-D", "-f", self.pool_conf(label, port, nodes, lines), *files]

    def pgbouncer(self, name, port, nodes):
        shares = name.endswith("-pool")
        path, users, rules = (self.directory / name for name in ("pgbouncer.ini", "users.txt", "pgbouncer.hba"))
        # Use the SCRAM verifier: from a plain password pgbouncer would derive the key at each login.
        verifier = self.servers.value("SELECT rolpassword FROM pg_authid WHERE rolname = 'bencher'")
        users.write_text(f'"postgres" ""\n"bencher" "{verifier}"\n')
        rules.write_text((self.directory / "pool_hba.conf").read_text())
        path.write_text(f"""[databases]
* = host=127.0.0.1 port={nodes[0]}
[pgbouncer]
listen_addr = 127.0.0.1
listen_port = {port}
auth_type = hba
auth_hba_file = {rules}
auth_file = {users}
pool_mode = {"transaction" if shares else self.pool_mode}
server_login_retry = 1
admin_users = postgres
max_client_conn = 10100
default_pool_size = {POOL_SIZE if shares else 1100}
max_db_connections = {POOL_SIZE if shares else 0}
unix_socket_dir =
server_tls_sslmode = {self.server_sslmode}
{self.pgbouncer_tls() if self.tls else ""}
""" + "".join(f"{line}\n" for line in self.pgbouncer_more))
        return self.servers.as_server(["pgbouncer", "-q", str(path)])

    def pgbouncer_tls(self):
        cert, key = self.servers.certificate
        return f"client_tls_sslmode = allow\nclient_tls_cert_file = {cert}\nclient_tls_key_file = {key}"

    def pool_tls(self):
        """Returns the TLS parameters. In pgpool-II, ssl applies to clients and servers alike."""
        cert, key = self.servers.certificate
        return ["ssl = on", f"ssl_cert = '{cert}'", f"ssl_key = '{key}'"]

    def pool_conf(self, name, port, nodes, lines):
        lines = [*lines, *(self.pool_tls() if self.tls else [])]
        # An unchanged pgpool.conf has no backend_sslmode.
        is_unchanged = "drop-in" in name and not self.tls and self.server_sslmode == "disable"
        if not name.startswith("pgpool") and not is_unchanged:
            lines += [f"backend_sslmode{id} = {self.server_sslmode}" for id in range(len(nodes))]
        weight = (lambda id: int(id == 0)) if name.endswith("routed") else (lambda _id: 1)
        balance = "off" if name.endswith("unrouted") else "on"
        backends = [line for id, node in enumerate(nodes) for line in
                    (f"backend_hostname{id} = '{self.host}'", f"backend_port{id} = {node}", f"backend_weight{id} = {weight(id)}")]
        path = self.directory / f"{name}.conf"
        path.write_text("\n".join([
            f"port = {port}", "listen_addresses = '127.0.0.1'", f"pcp_port = {free_port()}",
            f"unix_socket_directories = '{self.directory}'", f"socket_dir = '{self.directory}'",
            f"pcp_socket_dir = '{self.directory}'", f"pid_file_name = '{self.directory}/{name}.pid'",
            f"logdir = '{self.directory}'", "sr_check_user = 'postgres'", "sr_check_period = 10",
            "backend_clustering_mode = 'streaming_replication'", f"load_balance_mode = {balance}", "enable_pool_hba = on",
            "pool_passwd = 'pool_passwd'", *backends, *lines, *self.more]) + "\n")
        return str(path)

    @contextlib.contextmanager
    def running(self, name, clients, nodes=None, launcher=()):
        """Starts a target; yields its ports and processes. There is no port if the program is missing or does
        not start."""
        if name.startswith("direct"):
            ports = self.servers.ports if name == "direct-3" else (nodes or self.servers.ports)[:1]
            yield ports, []
            return
        port = free_port()
        command = self.command(name, port, clients, nodes)
        if not shutil.which(command[0]):
            yield [], []
            return
        with open(self.directory / f"{name}.log", "w") as log:
            # In a session of its own, like a service: Linux distributes CPU time between sessions.
            process = subprocess.Popen([*launcher, *command], stdout=log, stderr=log, cwd=self.directory, start_new_session=True)
        try:
            until = time.monotonic() + 20
            while not answers(port) and process.poll() is None and time.monotonic() < until:
                time.sleep(0.02)
            time.sleep(self.settling)
            yield ([port] if process.poll() is None else []), [process.pid]
        finally:
            process.send_signal(signal.SIGINT)
            try:
                process.wait(10)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
