"""The comparison of failures in doc/benchmarks.md: pgbalancer in the recommended profile, next to other poolers.

doc/benchmarks.md describes their settings.
"""
import concurrent.futures
import ctypes
import os
import re
import signal
import subprocess
import time

from failover import CLIENTS, Load, Scene, write
from servers import Servers
from targets import Targets

PROGRAMS = {"recommended": "pgbalancer", "pgbouncer": "pgbouncer", "odyssey": "Odyssey", "pgpool": "pgpool-II"}
WITHOUT_FAILOVER = ("pgbouncer", "odyssey")
EVENTS = {"killed": "primary killed", "silent": "its host silent"}
READERS = 200
# As in the recommended profile: default_pool_size, and health_check_timeout in seconds.
POOL_SIZE, TIMEOUT = 40, 3
# Seconds after a failure in which the clients must have written again.
LIMIT = 20
CLONE_NEWNET = 0x40000000


class Poolers(Targets):
    """The programs, with equal pool sizes and time limits."""

    def command(self, name, port, clients, nodes=None):
        if name == "odyssey":
            return self.odyssey(port)
        if name == "recommended":
            return self.recommended(port)
        self.pool_mode = "transaction"
        command = super().command(name, port, clients, nodes)
        if name == "pgbouncer":
            with open(command[-1], "a") as file:
                file.write(f"default_pool_size = {POOL_SIZE}\nserver_connect_timeout = {TIMEOUT}\n"
                           f"tcp_user_timeout = {TIMEOUT * 1000}\ntcp_keepidle = 1\ntcp_keepintvl = 1\n")
        return command

    def recommended(self, port):
        lines = ["profile = recommended", "failover_by_sql = on", "recovery_user = 'postgres'", "rest_api_enabled = off"]
        return [self.program, "-n", "-D", "-f", self.pool_conf("recommended", port, self.servers.ports, lines)]

    def odyssey(self, port, primary=0):
        path = self.directory / "odyssey.conf"
        path.write_text(f"""daemonize no
log_format "%t %l %m\\n"
log_to_stdout yes
log_session no
log_stats no
locks_dir "{self.directory}"
workers {len(os.sched_getaffinity(0))}
backend_connect_timeout_ms {TIMEOUT * 1000}
keepalive 1
keepalive_keep_interval 1
keepalive_usr_timeout {TIMEOUT * 1000}
listen {{
    host "127.0.0.1"
    port {port}
}}
storage "cluster" {{
    type "remote"
    host "127.0.0.1"
    port {self.servers.ports[primary]}
}}
database default {{
    user default {{
        authentication "none"
        storage "cluster"
        pool "transaction"
        pool_size {POOL_SIZE}
        pool_discard no
        pool_smart_discard no
        pool_reserve_prepared_statement no
    }}
}}
""")
        return self.servers.as_server(["odyssey", str(path)])


class Failure(Scene):
    """The primary fails while all clients write."""

    def run(self, event):
        """Returns the number of clients that have continued on their connection, and the longest time without a
        commit; None if a client has not written again."""
        self.event = event
        if self.name == "pgpool":
            self.targets.more = [*self.lines(), f"health_check_timeout = {TIMEOUT}", f"connect_timeout = {TIMEOUT * 1000}"]
        # For each client, the times of its commits and their connections.
        commits = [[] for _ in range(CLIENTS)]

        def work(client, number):
            write(client, number)
            commits[number].append((time.monotonic(), client))

        def all_write_after(moment, until):
            while not all(own and own[-1][0] > moment for own in commits):
                if time.monotonic() > until:
                    return False
                time.sleep(0.1)
            return True

        with self.targets.running(self.name, CLIENTS) as (ports, roots):
            if not ports:
                raise RuntimeError((self.targets.directory / f"{self.name}.log").read_text())
            load = Load(ports[0], work)
            try:
                if not all_write_after(time.monotonic() + 2, time.monotonic() + LIMIT):
                    raise RuntimeError(f"could not write through {self.name}: {load.errors[:1]} {load.broken[:1]}")
                for own in commits:
                    del own[:-1]
                begun = time.monotonic()
                self.fail(ports[0], roots[0])
                after = time.monotonic() + 1
                recovered = all_write_after(after, begun + LIMIT)
            finally:
                load.going = False
        load.end()
        stayed = sum(own[-1][0] > after and own[-1][1] is own[0][1] for own in commits)
        gaps = (later[0] - sooner[0] for own in commits for sooner, later in zip(own, own[1:]))
        return stayed, max(gaps) if recovered else None

    def fail(self, port, pid):
        if self.event == "killed":
            self.kill(0)
        else:
            primary = self.servers.ports[0]
            subprocess.run(["nft", "table ip bench { chain input { type filter hook input priority 0; "
                            f"tcp sport {primary} drop; tcp dport {primary} drop; }}; }}"], check=True)
        if self.name in WITHOUT_FAILOVER:
            time.sleep(TIMEOUT if self.event == "silent" else 0)
            self.ctl(1, "promote")
        if self.name == "pgbouncer":
            self.point_pgbouncer(port)
        if self.name == "odyssey":
            self.targets.odyssey(port, primary=1)
            os.kill(pid, signal.SIGHUP)


def failures(options, name):
    """Returns the result of each event. Each has its own cluster, in the network namespace of a thread."""
    def run(event):
        if ctypes.CDLL(None).unshare(CLONE_NEWNET):
            raise PermissionError("could not create a network namespace: the part peers needs root")
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
        with Servers(options.bin, options.cluster, scale=1) as servers:
            return Failure(servers, Poolers(servers, os.path.abspath(options.program)), name).run(event)

    with concurrent.futures.ThreadPoolExecutor(1) as thread:
        return {event: thread.submit(run, event).result() for event in EVENTS}


def heading(name):
    if name == "recommended":
        return PROGRAMS[name]
    said = subprocess.run([name, "--version"], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True).stdout
    version = re.search(r"\d+(\.\d+)+", said).group()
    return f"{PROGRAMS[name]} {version}"


def cells(name, found):
    """Returns the column of a program, by the titles of the rows."""
    cpu, _, speed, failed = found["reads"] or (0, 0, 0, True)
    return {f"reads per second, {READERS} clients": "failed" if failed else f"{speed:,.0f}",
            "CPU time per read": "failed" if failed else f"{cpu:.0f} µs", **failure_cells(name, found)}


def failure_cells(name, found):
    column = {"promotes a standby": "no" if name in WITHOUT_FAILOVER else "by script" if name == "pgpool" else "yes"}
    for event, title in EVENTS.items():
        stayed, wait = found[event]
        column[f"{title}: clients that stay connected"] = f"{stayed} of {CLIENTS}"
        column[f"{title}: writes wait"] = f"over {LIMIT} s" if wait is None else f"{wait:.1f} s"
    return column


def table(found):
    columns = [cells(name, one) for name, one in found.items()]
    rows = [f"| {title} | {' | '.join(column[title] for column in columns)} |" for title in columns[0]]
    return "\n".join([f"\n| | {' | '.join(map(heading, found))} |", "|---" * (len(found) + 1) + "|", *rows])
