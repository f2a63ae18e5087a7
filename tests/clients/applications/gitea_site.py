"""Gitea: its migrations, then concurrent requests to its API. Arguments: the program, and a free port."""

import json
import os
import pathlib
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor

PROGRAM, PORT = sys.argv[1:]
CONFIGURATION = """
I_AM_BEING_UNSAFE_RUNNING_AS_ROOT = true
[server]
HTTP_ADDR = 127.0.0.1
HTTP_PORT = {port}
DISABLE_SSH = true
OFFLINE_MODE = true
[database]
DB_TYPE = postgres
HOST = {PGHOST}:{PGPORT}
NAME = {PGDATABASE}
USER = {PGUSER}
SSL_MODE = disable
MAX_IDLE_CONNS = 20
[security]
INSTALL_LOCK = true
[cron.update_checker]
ENABLED = false
[log]
LEVEL = Error
"""
ISSUES = "repos/ann/project/issues"


def call(path, body=None):
    headers = {"Authorization": f"token {token}", "Content-Type": "application/json"}
    request = urllib.request.Request(f"http://127.0.0.1:{PORT}/api/v1/{path}", body and json.dumps(body).encode(), headers)
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request) as response:
        return json.load(response)


def report(output):
    for line in output.splitlines():
        if ("[E]" in line or "[F]" in line) and "the root user" not in line:
            print(line, file=sys.stderr)


def wait_for(server):
    while server.poll() is None:
        try:
            return call("version")
        except urllib.error.URLError:
            time.sleep(0.1)


def discuss(topic):
    number = call(ISSUES, {"title": f"topic {topic}"})["number"]
    call(f"{ISSUES}/{number}/comments", {"body": "a comment"})
    issue = call(f"{ISSUES}/{number}")
    assert (issue["title"], issue["comments"]) == (f"topic {topic}", 1), issue
    return number


with tempfile.TemporaryDirectory() as directory:
    configuration = pathlib.Path(directory, "app.ini")
    configuration.write_text(CONFIGURATION.format(port=PORT, **os.environ))
    gitea = [PROGRAM, "--work-path", directory, "--config", configuration]
    report(subprocess.run([*gitea, "migrate"], stdout=subprocess.PIPE, text=True).stdout)
    user = [*gitea, "admin", "user"]
    subprocess.check_output([*user, "create", "--username=ann", "--email=ann@example.org", "--random-password"])
    token = subprocess.check_output([*user, "generate-access-token", "--username=ann", "--raw"], text=True).split()[-1]
    log = pathlib.Path(directory, "output")
    with log.open("w") as output, subprocess.Popen([*gitea, "web"], stdin=subprocess.DEVNULL, stdout=output) as server:
        try:
            wait_for(server)
            call("user/repos", {"name": "project", "auto_init": True})
            with ThreadPoolExecutor(12) as threads:
                assert sorted(threads.map(discuss, range(36))) == list(range(1, 37))
            print("idle", flush=True)
            sys.stdin.read()
        finally:
            server.kill()
            report(log.read_text())
