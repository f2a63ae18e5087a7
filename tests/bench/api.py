"""Measures the REST API: response times under load, CPU usage, and the effect on the throughput of clients.

The program holds a thousand server connections, so that all reports about them are long. The client keeps its
connection open and measures from the first byte sent to the last byte received. For comparison it sends
requests to a baseline server that returns the same number of bytes and does nothing else: its delays are
caused by the machine.

    api.py POSTGRESQL_BIN PROGRAM...

As a script, it measures a large site instead: the CPU time of each report with 15,000 sessions and 6,800 statements, and the
memory of 32 workers with 10,000 lines of pool_hba.conf or pool_passwd. For a console report, the time is that of the worker's
event loop, for which its other clients wait. bctl must be beside each program.
"""
import contextlib
import os
import pathlib
import signal
import socket
import statistics
import struct
import subprocess
import sys
import threading
import time

from accounts import members, memory, own_cpu, processes
from idle import allow_many, message, until_ready
from loads import Run, wait_for
from servers import Servers, free_port
from targets import Targets

TARGET = "sample-4"
# Idle sessions. Each has a connection to the primary for its startup, and two thirds have another one for
# their read: about a thousand in total.
HELD = 600
CLIENTS = 8
PATHS = ["/api/v1/status", "/api/v1/nodes", "/api/v1/pools", "/api/v1/pools/stats", "/api/v1/processes", "/api/v1/sessions",
         "/api/v1/health/stats", "/api/v1/traffic", "/api/v1/config", "/metrics"]
# Endpoints that a monitoring system polls.
WATCHED = ["/api/v1/status", "/api/v1/nodes", "/api/v1/pools/stats", "/metrics"]
PACE = 200
# Requests to the baseline server: a short response, and one as long as the longest of the API.
BYTES = ["/500", "/270000"]

# The large site.
WORKERS, SESSIONS, STATEMENTS, LINES = 4, 15_000, 6_800, 10_000
LARGE_PATHS = ["/metrics", "/api/v1/gain", "/api/v1/statements?limit=10", "/api/v1/locks", "/api/v1/statements", "/api/v1/sessions",
               "/api/v1/health/stats", "/api/pool-stats"]
CONSOLE_REPORTS = [("bench", "SHOW POOL_STATEMENTS"), ("bench", "SHOW POOL_SESSIONS"), ("bench", "SHOW POOL_PROCESSES"),
                   ("pgbouncer", "SHOW SOCKETS"), ("pgbouncer", "SHOW POOLS")]


class Client:
    """A connection to the API; sends one request at a time."""

    def __init__(self, port):
        self.socket = socket.create_connection(("127.0.0.1", port), 30)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.buffer = bytearray(16 << 20)

    def get(self, path):
        """Returns the response time in milliseconds and the size of the response."""
        request = f"GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode()
        begun = time.perf_counter()
        self.socket.sendall(request)
        count, view = 0, memoryview(self.buffer)
        whole = None
        while whole is None or count < whole:
            # Wait for the rest with a single system call, to keep the cost of the client low.
            got = self.socket.recv_into(view[count:whole], 0, socket.MSG_WAITALL if whole else 0)
            if not got:
                raise ConnectionError(f"closed after {count} bytes of {path}")
            count += got
            if whole is None and (end := self.buffer.find(b"\r\n\r\n", 0, count)) >= 0:
                whole = end + 4 + self.length(path, bytes(self.buffer[:end]))
                if whole > len(self.buffer):
                    raise ConnectionError(f"{path} is longer than {len(self.buffer)} bytes")
        took = (time.perf_counter() - begun) * 1e3
        return took, count

    @staticmethod
    def length(path, head):
        if not head.startswith(b"HTTP/1.1 200 "):
            raise ConnectionError(f"{path}: {head!r}")
        fields = dict(line.lower().split(b": ", 1) for line in head.split(b"\r\n")[1:])
        return int(fields[b"content-length"])


def rest_process(roots):
    """Returns the REST process, found by its title."""
    for pid in members(roots, processes()):
        with contextlib.suppress(OSError):
            if b"REST" in pathlib.Path(f"/proc/{pid}/cmdline").read_bytes():
                return pid
    raise LookupError("no REST process found")


@contextlib.contextmanager
def held(port, count):
    script = str(pathlib.Path(__file__).parent / "idle.py")
    clients = subprocess.Popen([sys.executable, script, "hold", str(port), str(count)],
                               stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    try:
        if clients.stdout.readline().strip() != str(count):
            raise RuntimeError(f"not all of {count} sessions could be opened")
        yield
    finally:
        clients.communicate()


def latencies(client, paths, count):
    """Returns for each path the median, 99th percentile and maximum in milliseconds, and the size."""
    found = {}
    for path in paths:
        times, length = [], 0
        for _ in range(count):
            took, length = client.get(path)
            times.append(took)
        times.sort()
        found[path] = [statistics.median(times), times[int(len(times) * 0.99)], times[-1], length]
    return found


def paced(client, paths, seconds, stop=None):
    """Sends PACE requests per second, to these paths in turn; returns their number."""
    begun = time.monotonic()
    for number in range(PACE * seconds):
        if stop and stop.is_set():
            return number
        time.sleep(max(0.0, begun + number / PACE - time.monotonic()))
        client.get(paths[number % len(paths)])
    return PACE * seconds


def cost(client, pid, paths, seconds):
    """Returns the CPU usage in percent of a core, and the number of requests per second."""
    before, begun = processes()[pid][1], time.monotonic()
    done = paced(client, paths, seconds)
    lasted = time.monotonic() - begun
    return [(processes()[pid][1] - before) / lasted * 100, done / lasted]


def speed(servers, port, asked, paths, seconds):
    """Returns the transactions per second of pgbench, while requests for these paths go to the port `asked`,
    if it is given."""
    run = Run(servers, port, "simple", CLIENTS, seconds + 2)
    stop = threading.Event()
    asking = threading.Thread(target=paced, args=(Client(asked), paths, seconds + 30, stop)) if asked else None
    if asking:
        asking.start()
    wait_for([run], seconds + 1, 60 + seconds)
    stop.set()
    if asking:
        asking.join()
    run.end()
    return statistics.mean(run.speeds[1:seconds + 1])


def measure(options, servers, targets):
    api = free_port()
    # With another pool_mode, sessions would share fewer connections.
    targets.more = ["rest_api_enabled = on", f"rest_api_port = {api}", "rest_api_listen_addresses = '127.0.0.1'", "pool_mode = session"]
    try:
        with (targets.running("answers", 1) as (bare, bare_roots), targets.running(TARGET, HELD) as (ports, roots),
              held(ports[0], HELD)):
            client, pid, floor = Client(api), rest_process(roots), Client(bare[0])
            found = {"quiet": latencies(client, PATHS, 300) | latencies(floor, BYTES, 300)}
            load = Run(servers, ports[0], "simple", CLIENTS, 600)
            wait_for([load], 1, 60)
            found["load"] = latencies(client, PATHS, 1000) | latencies(floor, BYTES, 1000)
            load.process.terminate()
            load.end()
            rests = {path: [path] for path in PATHS} | {"in turns, as a monitor asks": WATCHED, "all in turns": PATHS}
            found["cost"] = {name: cost(client, pid, paths, options.seconds) for name, paths in rests.items()}
            found["cost"] |= {path: cost(floor, bare_roots[0], [path], options.seconds) for path in BYTES}
            # The baseline server serves one client at a time.
            floor.socket.close()
            who = {"without": (None, []), "floor": (bare[0], BYTES[:1]), "asked": (api, WATCHED)}
            found["speed"] = {name: [] for name in who}
            for _ in range(2 * options.rounds):
                for name, (asked, paths) in who.items():
                    found["speed"][name].append(speed(servers, ports[0], asked, paths, options.seconds))
            return found
    finally:
        targets.more = []


def log_in(port, database):
    start = f"user\0postgres\0database\0{database}\0\0".encode()
    client = socket.create_connection(("127.0.0.1", port))
    client.sendall(struct.pack("!II", len(start) + 8, 196608) + start)
    until_ready(client)
    return client


def query(client, text):
    """Returns the whole response to a simple query."""
    client.sendall(message(b"Q", text.encode() + b"\0"))
    response = bytearray()
    while not response.endswith(message(b"Z", b"I")):
        response += client.recv(1 << 20) or sys.exit(f"closed during {text}")
    return response


@contextlib.contextmanager
def large_site(targets):
    """Yields the port for clients, that of the API, and the first process."""
    api = free_port()
    targets.more = ["rest_api_enabled = on", f"rest_api_port = {api}", "rest_api_listen_addresses = '127.0.0.1'",
                    f"sessions_per_child = {SESSIONS // WORKERS + 5}", "max_tracked_statements = 2500",
                    "default_pool_size = 5", "pgbouncer_admin_users = 'postgres'"]
    with targets.running(TARGET, SESSIONS) as ([port], roots), contextlib.ExitStack() as stack:
        clients = [stack.enter_context(log_in(port, "bench")) for _ in range(SESSIONS)]
        for number in range(STATEMENTS):
            # A statement that runs only once may lose its row.
            for _ in range(3):
                query(clients[number * SESSIONS // STATEMENTS],
                      f"SELECT bid AS column_{number}, bbalance, filler FROM pgbench_branches WHERE bid = 1")
        yield port, api, roots


def median_cpu(clock, work):
    """Returns the median of the milliseconds by which `work` advances a clock of CPU seconds."""
    def once():
        before = clock()
        work()
        return (clock() - before) * 1e3
    return statistics.median(once() for _ in range(9))


def report_costs(targets):
    """Returns the milliseconds of CPU time of each report."""
    with large_site(targets) as (port, api, roots):
        client, pid = Client(api), rest_process(roots)
        found = {path: median_cpu(lambda: own_cpu(pid), lambda path=path: client.get(path)) for path in LARGE_PATHS}
        others = [pathlib.Path(f"/proc/{it}/task/{it}/schedstat") for it in members(roots, processes()) if it != pid]

        def event_loops():
            # The kernel updates this counter when a thread goes to sleep.
            time.sleep(0.02)
            return sum(int(path.read_text().split()[0]) for path in others) / 1e9

        for database, text in CONSOLE_REPORTS:
            with log_in(port, database) as console:
                found[text] = median_cpu(event_loops, lambda console=console, text=text: query(console, text))
        command = [str(pathlib.Path(targets.program).with_name("bctl")), "-H", "127.0.0.1", "-p", str(api), "-t", "sessions"]
        found["bctl -t sessions"] = median_cpu(lambda: os.times().children_user + os.times().children_system,
                                               lambda: subprocess.run(command, check=True, stdout=subprocess.DEVNULL))
        return found


def file_costs(targets):
    """Returns the megabytes of all processes with each large file: at the start, after a reload, and after two changes."""
    verifier = targets.servers.value("SELECT rolpassword FROM pg_authid WHERE rolname = 'bencher'")
    lines = {"pool_hba.conf": "host database_{0} user_{0} 10.1.2.0/24 scram-sha-256\n", "pool_passwd": f"user_{{0}}:{verifier}\n"}
    found = {}
    targets.more = ["num_init_children = 32", "sessions_per_child = 10"]
    for name, line in lines.items():
        path = targets.directory / name
        usual = path.read_text()
        path.write_text(usual + "".join(line.format(number) for number in range(LINES)))
        with targets.running(TARGET, 1) as (_, roots):
            for number, step in enumerate(["start", "reload", "changed", "changed again"]):
                if step.startswith("changed"):
                    path.write_text(path.read_text() + line.format(LINES + number))
                if step != "start":
                    os.kill(roots[0], signal.SIGHUP)
                time.sleep(5)
                found[f"{name}, {step}"] = memory(roots) * 1024 / 1e6
        path.write_text(usual)
    return found


def main():
    allow_many()
    binaries, *programs = sys.argv[1:]
    script = str(pathlib.Path(__file__).resolve().parents[2] / "scripts" / "cluster")
    with Servers(binaries, script, scale=1, standbys=1) as servers:
        for unit, costs in (("ms", report_costs), ("MB", file_costs)):
            found = [costs(Targets(servers, os.path.abspath(program))) for program in programs]
            for name in found[0]:
                print(f"{name:32}", *(f"{one[name]:8.1f} {unit}" for one in found), flush=True)


if __name__ == "__main__":
    main()
