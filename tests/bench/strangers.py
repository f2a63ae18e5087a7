"""Measures how long other clients and the probes wait while two strangers try to stall the service.

One stranger sends wrong passwords for a role with 600,000 SCRAM iterations. The other one holds REST requests whose body never
arrives. pgbalancer has a single worker, so every client shares its event loop with the first stranger.
"""
import base64
import concurrent.futures
import contextlib
import functools
import hashlib
import hmac
import itertools
import multiprocessing
import select
import socket
import struct
import time

import figures
from applications import Programs
from idle import message
from servers import SECRET, Servers

ITERATIONS = 600_000
# The connections of the two strangers. The second number exceeds the connection limit of the REST API.
GUESSERS, HELD_REQUESTS = 8, 600
# The strangers have an address of their own, because some limits apply to each address.
OWN_ADDRESS, STRANGER_ADDRESS = "127.0.0.1", "127.0.0.2"
# Seconds: the pause between two requests of a client, and the time after which a request counts as failed.
PAUSE, TIMEOUT = 0.02, 3
# The role that the first stranger attacks in each scene.
SCENES = {"none": None, "SCRAM guesses and REST": "costly_scram", "cleartext guesses and REST": "costly_cleartext"}
HBA = "host all cleartext,costly_cleartext 127.0.0.0/8 password\nhost all all 127.0.0.0/8 scram-sha-256\n"
PARAMETERS = ["num_init_children = 1", "auth_query = 'SELECT rolpassword FROM pg_authid WHERE rolname = $1'"]


class Refused(ConnectionError):
    """The program has sent an ErrorResponse."""


@functools.cache
def scram_keys(salt, iterations):
    """Returns ClientKey, StoredKey and ServerKey of the right password."""
    salted = hashlib.pbkdf2_hmac("sha256", SECRET.encode(), salt, iterations)
    client_key = hmac.digest(salted, b"Client Key", "sha256")
    return client_key, hashlib.sha256(client_key).digest(), hmac.digest(salted, b"Server Key", "sha256")


def create_roles(servers):
    salt = b"sixteen bytes..."
    salt_text, stored_key, server_key = (base64.b64encode(part).decode() for part in (salt, *scram_keys(salt, ITERATIONS)[1:]))
    verifier = f"SCRAM-SHA-256${ITERATIONS}:{salt_text}${stored_key}:{server_key}"
    for role, password in {"cleartext": SECRET, "costly_scram": verifier, "costly_cleartext": verifier}.items():
        servers.sql(servers.ports[0], f"CREATE USER {role} PASSWORD '{password}' IN ROLE bencher")


def connect(port, address=OWN_ADDRESS, timeout=TIMEOUT):
    return socket.create_connection((OWN_ADDRESS, port), timeout, (address, 0))


def messages(reader):
    """Yields the type and the body of each message up to ReadyForQuery."""
    while head := reader.read(5):
        kind, length = struct.unpack("!cI", head)
        body = reader.read(length - 4)
        if kind == b"E":
            raise Refused(body)
        if kind == b"Z":
            return
        yield kind, body
    raise ConnectionError("closed")


def scram_final(server_first, is_right):
    """Returns client-final. A wrong proof costs the stranger nothing, since it needs no key."""
    fields = dict(field.split(b"=", 1) for field in server_first.split(b","))
    without_proof, proof = b"c=biws,r=" + fields[b"r"], bytes(32)
    if is_right:
        client_key, stored_key, _ = scram_keys(base64.b64decode(fields[b"s"]), int(fields[b"i"]))
        signature = hmac.digest(stored_key, b",".join([b"n=,r=nonce", server_first, without_proof]), "sha256")
        proof = bytes(a ^ b for a, b in zip(client_key, signature))
    return without_proof + b",p=" + base64.b64encode(proof)


def log_in(client, user, password=SECRET):
    start = f"user\0{user}\0database\0bench\0\0".encode()
    client.sendall(struct.pack("!II", len(start) + 8, 196608) + start)
    with client.makefile("rb") as reader:
        for kind, body in messages(reader):
            request = int.from_bytes(body[:4], "big") if kind == b"R" else None
            if request == 3:
                client.sendall(message(b"p", f"{password}\0".encode()))
            elif request == 10:
                first = b"n,,n=,r=nonce"
                client.sendall(message(b"p", b"SCRAM-SHA-256\0" + struct.pack("!I", len(first)) + first))
            elif request == 11:
                client.sendall(message(b"p", scram_final(body[4:], password == SECRET)))


def log_in_and_leave(port, user):
    with connect(port) as client:
        log_in(client, user)
        client.sendall(message(b"X", b""))


def query(client):
    client.sendall(message(b"Q", b"SELECT bbalance FROM pgbench_branches\0"))
    with client.makefile("rb") as reader:
        list(messages(reader))


def probe(port, path):
    """Asks on a new connection, as Kubernetes does."""
    with connect(port) as client, client.makefile("rb") as reader:
        client.sendall(f"GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n".encode())
        if not reader.read().startswith(b"HTTP/1.1 200 "):
            raise ConnectionError(f"{path} has failed")


def guess_passwords(port, user, refusals):
    """Sends one wrong password after the other on each of several connections, and counts the refusals."""
    numbers = itertools.count()

    def guess(_):
        for number in numbers:
            with contextlib.suppress(OSError), connect(port, STRANGER_ADDRESS, None) as client:
                try:
                    log_in(client, user, f"guess {number}")
                except Refused:
                    with refusals.get_lock():
                        refusals.value += 1

    with concurrent.futures.ThreadPoolExecutor(GUESSERS) as threads:
        list(threads.map(guess, range(GUESSERS)))


def hold_requests(port):
    """Keeps login requests without their body open. Ten times a second, replaces those that the program has closed."""
    held, poller = {}, select.poll()
    while True:
        for descriptor, _ in poller.poll(0):
            poller.unregister(descriptor)
            held.pop(descriptor).close()
        for _ in range(HELD_REQUESTS - len(held)):
            with contextlib.suppress(OSError):
                client = connect(port, STRANGER_ADDRESS)
                client.sendall(b"POST /api/v1/auth/login HTTP/1.1\r\nHost: localhost\r\n"
                               b"Content-Type: application/json\r\nContent-Length: 100\r\n\r\n")
                held[client.fileno()] = client
                poller.register(client, select.POLLIN)
        time.sleep(0.1)


def start_process(stack, function, *arguments):
    """A stranger needs a process of its own, or the measured clients would wait for its share of Python's global lock."""
    process = multiprocessing.Process(target=function, args=arguments)
    process.start()
    stack.callback(process.join)
    stack.callback(process.kill)


def repeat(request, seconds):
    """Returns the longest time that a request has taken in ms, and the number of failed requests."""
    longest, failed, end = 0, 0, time.monotonic() + seconds
    while (begun := time.monotonic()) < end:
        try:
            request()
        except OSError:
            failed += 1
        longest = max(longest, time.monotonic() - begun)
        time.sleep(PAUSE)
    return longest * 1000, failed


def scene(port, api_port, attacked_role, seconds):
    with contextlib.ExitStack() as stack:
        session = stack.enter_context(connect(port))
        log_in(session, "bencher")
        requests = {"query": lambda: query(session), "SCRAM login": lambda: log_in_and_leave(port, "bencher"),
                    "cleartext login": lambda: log_in_and_leave(port, "cleartext"),
                    "`/healthz`": lambda: probe(api_port, "/healthz"), "`/readyz`": lambda: probe(api_port, "/readyz")}
        # The first request of each kind fills caches and opens server connections.
        for request in requests.values():
            request()
        refusals = multiprocessing.Value("i")
        if attacked_role:
            start_process(stack, guess_passwords, port, attacked_role, refusals)
            start_process(stack, hold_requests, api_port)
        with concurrent.futures.ThreadPoolExecutor(len(requests)) as threads:
            times, failures = zip(*threads.map(lambda request: repeat(request, seconds), requests.values()))
        return {"longest_ms": dict(zip(requests, times)), "failed": dict(zip(requests, failures)),
                "guesses": refusals.value / seconds}


def measure(options, targets):
    """Prints a table for each program; returns the figures of each scene by program. Each scene has a new instance."""
    results = {}
    with Servers(options.bin, options.cluster, scale=1, standbys=0) as servers:
        create_roles(servers)
        programs = Programs(options, servers, targets)
        programs.more = PARAMETERS
        (servers.directory / "pool_hba.conf").write_text(HBA)
        for name in ["pgbalancer", "earlier"] if options.earlier else ["pgbalancer"]:
            results[name] = {}
            for title, role in SCENES.items():
                with programs.running(name, 0, servers.ports) as (ports, _):
                    if not ports:
                        raise RuntimeError(f"could not start {name}")
                    results[name][title] = scene(ports[0], programs.api_ports[name], role, options.seconds)
            print(f"\n### strangers: {name}\n\n{figures.strangers_table(results[name])}", flush=True)
    return results
