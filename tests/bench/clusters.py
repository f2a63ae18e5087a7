"""Measures a service with several clusters: the rate of its clients beside a separate instance, and the cost of quiet clusters."""
import contextlib
import os
import re
import signal
import statistics
import subprocess
import time

from accounts import cpu, memory
from applications import print_head, print_row
from servers import Servers, answers, free_port

BUSY_CLUSTERS, QUIET_CLUSTERS, QUIET_SECONDS = 3, 20, 20
LOADS = {"1 client": ["-c1"], "16 clients": ["-c16"], "a connection for each read": ["-c4", "-C"]}


def write_files(directory, lines):
    directory.mkdir(parents=True)
    (directory / "pgbalancer.conf").write_text("\n".join(lines))
    (directory / "pool_hba.conf").write_text("host all all 127.0.0.1/32 trust\n")


@contextlib.contextmanager
def service(program, servers, nodes, clusters):
    """Yields the port and the process of a service with the names db0, db1 …; without `clusters` it is a separate instance."""
    port = free_port()
    directory = servers.directory / str(port)
    cert, key = servers.certificate
    main = ["profile = recommended", f"port = {port}", f"pcp_port = {free_port()}", f"rest_api_port = {free_port()}",
            "ssl = on", f"ssl_cert = '{cert}'", f"ssl_key = '{key}'", "log_min_messages = fatal"]
    cluster = ["sr_check_user = postgres", "backend_sslmode = disable"]
    for node, server in enumerate(servers.ports[:nodes]):
        cluster += [f"backend_hostname{node} = '127.0.0.1'", f"backend_port{node} = {server}", f"backend_weight{node} = 1"]
    rows = range(max(clusters, 1))
    for row in rows:
        main += [f"database_name{row} = db{row}", f"database_dbname{row} = bench"]
    write_files(directory, main + ([f"database_cluster{row} = c{row}" for row in rows] if clusters else cluster))
    for row in range(clusters):
        write_files(directory / f"clusters/c{row}", cluster)
    with subprocess.Popen([program, "-n", "-f", directory / "pgbalancer.conf"]) as process:
        try:
            while process.poll() is None and not answers(port):
                time.sleep(0.1)
            for row in rows:
                servers.sql(port, "TABLE pgbench_branches", f"db{row}")
            yield port, process.pid
        finally:
            process.send_signal(signal.SIGINT)


def rate(servers, port, sslmode, arguments):
    command = [f"{servers.bin}/pgbench", *servers.at(port), "-nS", *arguments, "db0"]
    output = subprocess.check_output(command, env={**os.environ, "PGSSLMODE": sslmode}, text=True)
    return float(re.search(r"tps = ([\d.]+)", output)[1])


def measure(options, targets):
    results = {}
    with Servers(options.bin, options.cluster, scale=1, standbys=1) as servers:
        print_head(f"one of {BUSY_CLUSTERS} clusters", "load", "sslmode", "rate to a separate instance")
        with service(targets.program, servers, 1, 0) as (alone, _), service(targets.program, servers, 1, BUSY_CLUSTERS) as (shared, _):
            for title, load in LOADS.items():
                for sslmode in ("disable", "require"):
                    arguments = [*load, f"-T{options.seconds}"]
                    ratio = statistics.median(rate(servers, shared, sslmode, arguments) / rate(servers, alone, sslmode, arguments)
                                              for _ in range(options.rounds))
                    results[f"{title}, {sslmode}"] = ratio
                    print_row(title, sslmode, f"{ratio:.2f}")
        print_head(f"{QUIET_CLUSTERS} quiet clusters", "servers of each", "MB", "% of a core")
        for nodes in (1, 2):
            with service(targets.program, servers, nodes, QUIET_CLUSTERS) as (_, pid):
                time.sleep(QUIET_SECONDS / 4)
                before = cpu([pid])
                time.sleep(QUIET_SECONDS)
                percent = (cpu([pid]) - before) / QUIET_SECONDS * 100
                megabytes = memory([pid]) / 1024
            results[f"quiet, {nodes}"] = {"megabytes": megabytes, "percent": percent}
            print_row(nodes, f"{megabytes:.0f}", f"{percent:.1f}")
    return results
