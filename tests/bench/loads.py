"""Loads, and the CPU time that a target and its servers use for them."""
import os
import pathlib
import re
import signal
import subprocess
import sys
import threading
import time

from accounts import cpu, cpu_of, members, processes
from servers import SECRET

# Options of pgbench for each mode.
MODES = {
    "simple": ["-S"],
    "extended": ["-S", "-M", "extended"],
    "prepared": ["-S", "-M", "prepared"],
    "tpcb": ["-b", "tpcb-like"],
    "connect": ["-S", "-C"],
    "connect-scram": ["-S", "-C"],
    "tls": ["-S"],
    "connect-tls": ["-S", "-C"],
    "cache": ["-f", str(pathlib.Path(__file__).with_name("cached_transaction.sql"))],
}

# Bulk transfers: the statement, and whether the client sends the rows.
BULK = {
    "copy-out": ("COPY (SELECT repeat('x', 1000) FROM generate_series(1, {rows})) TO STDOUT", False),
    "select": ("SELECT repeat('x', 1000) FROM generate_series(1, {rows})", False),
    "copy-in": ("COPY bulk FROM STDIN", True),
}

# Seconds of warm-up. With 200 clients, targets that open server connections on demand are still opening them
# in the second second, and each costs a server as much as a hundred queries.
WARM_UP = 4


def pgbench(servers, port, mode, clients, arguments):
    """Starts pgbench with pipes for its output."""
    user = "bencher" if mode in ("connect-scram", "connect-tls") else "postgres"
    tls = "require" if "tls" in mode else "disable"
    command = [f"{servers.bin}/pgbench", *servers.at(port, user), "-n", "-c", str(clients), "-j", str(min(2, clients)),
               *MODES[mode], *arguments]
    return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
                            env={**os.environ, "PGPASSWORD": SECRET, "PGSSLMODE": tls}, start_new_session=True)


class Run:
    """A pgbench process; its progress is read while it runs."""

    def __init__(self, servers, port, mode, clients, seconds, database="bench"):
        self.process = pgbench(servers, port, mode, clients, ["-P", "1", "--progress-timestamp", "-T", str(seconds), database])
        # Transactions per second; times, and the number of transactions since the first of them.
        self.speeds = []
        self.marks = []
        self.aborted = 0
        self.reader = threading.Thread(target=self.read)
        self.reader.start()

    def read(self):
        for line in self.process.stderr:
            told = re.match(r"progress: ([\d.]+) s, ([\d.]+) tps", line)
            if told:
                at, speed = map(float, told.groups())
                before, done = self.marks[-1] if self.marks else (at, 0)
                self.speeds.append(speed)
                self.marks.append((at, done + speed * (at - before)))
            elif "error" in line and not self.aborted:
                # Print only the first error: the others are mostly the same.
                print(line, end="", file=sys.stderr, flush=True)
            self.aborted += "aborted" in line

    def end(self):
        """Waits for the end; returns the number of failures and of all transactions."""
        self.reader.join()
        out = self.process.stdout.read()
        self.process.wait()
        done = re.search(r"actually processed: (\d+)", out)
        return self.aborted + (self.process.returncode != 0), int(done.group(1)) if done else 0


def start(servers, ports, mode, clients, seconds, database):
    """Starts the clients, distributed over the ports."""
    shares = [clients // len(ports) + (at < clients % len(ports)) for at in range(len(ports))]
    return [Run(servers, port, mode, share, seconds, database) for port, share in zip(ports, shares) if share]


def wait_for(runs, lines, limit):
    until = time.monotonic() + limit
    while any(len(run.speeds) < lines and run.process.poll() is None for run in runs):
        if time.monotonic() > until:
            break
        time.sleep(0.01)


def load(servers, ports, roots, mode, clients, seconds):
    """Returns CPU per transaction of target and servers in µs, transactions per second, and failures; None if
    all have failed.

    Measures the steady state after the warm-up, without the cost of opening sessions. That is measured by the
    `connect…` modes, which count the whole run.
    """
    whole = mode.startswith("connect")
    before = cpu(roots), cpu(servers.pids())
    lasts = seconds + 2 if whole else WARM_UP + seconds + 1
    runs = start(servers, ports, mode, clients, lasts, "bench")
    if not whole:
        wait_for(runs, WARM_UP, 60)
        before = cpu(roots), cpu(servers.pids())
        wait_for(runs, WARM_UP + seconds, 60 + seconds)
        after = cpu(roots), cpu(servers.pids())
    ends = [run.end() for run in runs]
    if whole:
        time.sleep(0.3)
        after = cpu(roots), cpu(servers.pids())
    failed, done = (sum(column) for column in zip(*ends))
    if not whole:
        done = sum(sum(run.speeds[WARM_UP:WARM_UP + seconds]) for run in runs)
    if not done:
        return None
    own, server = ((b - a) / done * 1e6 for a, b in zip(before, after))
    return own, server, done / (lasts if whole else seconds), failed


class Crowd:
    """The clients of a target, suspended except in the turns of this target.

    This way all targets run at the same time and are measured within the same few seconds: the speed of a
    shared machine changes from minute to minute.
    """

    def __init__(self, servers, ports, roots, mode, clients, database, background):
        """`background`: server processes that work for all targets."""
        others = members(servers.pids(), processes())
        self.runs = start(servers, ports, mode, clients, 100_000, database)
        wait_for(self.runs, WARM_UP, 60 + clients)
        self.pids, known = (), None
        until = time.monotonic() + 15
        while known != self.pids and time.monotonic() < until:
            # Some targets open their server connections one after the other. Others keep replacing some.
            wait_for(self.runs, len(self.runs[0].marks) + 1, 60)
            table, known = processes(), self.pids
            self.pids = members(roots, table), members(servers.pids(), table) - others | background
        self.tell(signal.SIGSTOP)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.tell(signal.SIGKILL)
        for run in self.runs:
            run.end()

    def tell(self, what):
        for run in self.runs:
            run.process.send_signal(what)

    def turn(self, seconds):
        """Returns the same as `load()`, with all failures so far; None if the clients have exited."""
        self.tell(signal.SIGCONT)
        # The first progress line includes the time of suspension, so measure from the second one.
        begin, end = self.wait(2), self.wait(seconds)
        self.tell(signal.SIGSTOP)
        if not begin or not end:
            return None
        done = sum(now - before for (_, before), (_, now) in zip(begin[2], end[2]))
        took = sum(now - before for (before, _), (now, _) in zip(begin[2], end[2])) / len(self.runs)
        spent = (sum(now[pid] - before[pid] for pid in now.keys() & before) for before, now in zip(begin, end[:2]))
        own, server = (seconds / max(done, 1) * 1e6 for seconds in spent)
        return own, server, done / took, sum(run.aborted for run in self.runs)

    def wait(self, marks):
        """Waits for this number of further progress lines of each run.

        Returns the CPU seconds of the target's and the servers' processes, and the last mark of each run;
        None if a run has stopped.
        """
        wanted = [len(run.marks) + marks for run in self.runs]
        until = time.monotonic() + 30 + marks
        while any(len(run.marks) < count for run, count in zip(self.runs, wanted)):
            if time.monotonic() > until or any(run.process.poll() is not None for run in self.runs):
                return None
            time.sleep(0.002)
        return *map(cpu_of, self.pids), [run.marks[count - 1] for run, count in zip(self.runs, wanted)]


def prepare_bulk(servers, port, kind, megabytes):
    """Returns a function that starts the client of a bulk transfer."""
    text, sends = BULK[kind]
    rows = megabytes * 1000
    source = os.devnull
    if sends:
        servers.sql(servers.ports[0], "TRUNCATE bulk", "bench")
        source = servers.directory / "bulk.txt"
        if not source.exists():
            source.write_text(("x" * 1000 + "\n") * rows)
    # Let the target open its server connection before the measurement.
    servers.sql(port, "SELECT 1", "bench")

    def start_client():
        with open(source) as rows_in:
            return subprocess.Popen(servers.psql(port, text.format(rows=rows), "bench"), stdin=rows_in, stdout=subprocess.DEVNULL)

    return start_client


def finish(client):
    """Waits for a client program, which must succeed; returns its output."""
    out, errors = client.communicate()
    if client.returncode:
        raise RuntimeError(f"{client.args} failed: {errors or 'see above'}")
    return out


def bulk(servers, port, roots, kind, megabytes):
    """Returns CPU milliseconds of the target per megabyte, and megabytes per second."""
    start_client = prepare_bulk(servers, port, kind, megabytes)
    before, start = cpu(roots), time.monotonic()
    finish(start_client())
    took = time.monotonic() - start
    return (cpu(roots) - before) * 1e3 / megabytes, megabytes / took
