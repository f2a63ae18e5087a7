"""The scene of scripts/demo: one of two standbys gets slow and recovers, while clients read at a fixed rate.

Both programs choose a server for each read. A latency counts from the scheduled start of its read, so a client that waits
does not hide the delay of its next reads.
"""
import pathlib
import statistics
import subprocess
import time

import peers
from balance import STATEMENT
from servers import Servers

HERE = pathlib.Path(__file__).parent
PROGRAMS = ("pgpool", "recommended")
# So many clients that a read seldom waits for the previous one.
CLIENTS, RATE = 100, 600
# Seconds: the warm-up, and then the times of the scene.
WARM, SLOW_FROM, SLOW_UNTIL, END = 8, 5, 15, 25


def delay_reads(servers, ms):
    """See delay.sql."""
    servers.sql(servers.ports[2], f"ALTER SYSTEM SET commit_delay = {ms * 1000}")
    servers.sql(servers.ports[2], "SELECT pg_reload_conf()")


def scene(servers, port):
    """Returns the 95th percentile of the latency in ms, for the reads that were due in each second."""
    command = [f"{servers.bin}/pgbench", *servers.at(port), "-n", "-c", str(CLIENTS), "-R", str(RATE), "-T", str(WARM + END + 1),
               "-f", HERE / "delayed_read.sql", "-l", f"--log-prefix={servers.directory}/scene", "bench"]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as clients:
        time.sleep(WARM + SLOW_FROM)
        delay_reads(servers, 100)
        begun = time.time() - SLOW_FROM
        time.sleep(SLOW_UNTIL - SLOW_FROM)
        delay_reads(servers, 0)
    if clients.returncode:
        raise subprocess.CalledProcessError(clients.returncode, command)
    seconds = [[] for _ in range(END)]
    for line in (servers.directory / f"scene.{clients.pid}").read_text().splitlines():
        _, _, micros, _, second, fraction, _ = map(int, line.split())
        due = second + (fraction - micros) / 1e6 - begun
        if 0 <= due < END:
            seconds[int(due)].append(micros / 1e3)
    return [statistics.quantiles(latencies, n=20)[-1] for latencies in seconds]


def measure(options, targets):
    rounds = {name: [] for name in PROGRAMS}
    with Servers(options.bin, options.cluster, scale=1) as servers:
        servers.sql(servers.ports[0], (HERE / "delay.sql").read_text(), "bench")
        servers.catch_up()
        poolers = peers.Poolers(servers, targets.program)
        poolers.more = [STATEMENT]
        for name in PROGRAMS * options.rounds:
            with poolers.running(name, CLIENTS) as (ports, _roots):
                if not ports:
                    raise RuntimeError(f"could not start {peers.PROGRAMS[name]}")
                rounds[name].append(scene(servers, ports[0]))
    lines = {peers.heading(name): [statistics.median(second) for second in zip(*found)] for name, found in rounds.items()}
    print(f"\n### p95 of reads in each second, ms; a standby is slow from {SLOW_FROM} to {SLOW_UNTIL} s\n")
    for name, line in lines.items():
        print(f"{name}:", *(f"{ms:.1f}" for ms in line), flush=True)
    return {"slow": [SLOW_FROM, SLOW_UNTIL], "p95_ms": lines}
