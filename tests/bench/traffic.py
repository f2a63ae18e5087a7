"""Records the requests that an application sends to PostgreSQL, and sends them again.

The recorder lets one request run at a time. So a replay in the same order, from an empty database, gets the same answers.
"""
import base64
import contextlib
import dataclasses
import functools
import hashlib
import hmac
import select
import socket
import socketserver
import struct
import threading

from servers import SECRET

TERMINATE = b"X\0\0\0\4"
# Codes of the requests for SSL and GSSAPI.
ENCRYPTION = (struct.pack("!i", 80877103), struct.pack("!i", 80877104))
# Seconds after which the recorder assumes that a request waits for a lock, and after which a request fails.
LOCK_WAIT, TIME_LIMIT = 0.5, 120
# Share of the requests of a replay that may have other row counts, since now() differs.
MAX_DIFFERENT = 0.01


@dataclasses.dataclass
class Step:
    """A startup packet, a Terminate, or the messages up to a Query or Sync. `text`: the statement that they parse or execute."""
    session: int
    request: bytes
    tags: tuple = ()
    errors: tuple = ()
    text: bytes = b""
    is_named: bool = False

    @property
    def is_read(self):
        return len(self.tags) == 1 and self.tags[0].startswith(b"SELECT")


def message(kind, body=b""):
    return kind + struct.pack("!i", len(body) + 4) + body


def read_message(file):
    """Returns the type and the body of the next message."""
    head = file.read(5)
    if len(head) < 5:
        raise EOFError("the connection was closed")
    return head[:1], file.read(int.from_bytes(head[1:], "big") - 4)


def bodies(answer, wanted):
    return tuple(body for kind, body in answer if kind == wanted)


@functools.cache
def salted_password(salt, iterations):
    return hashlib.pbkdf2_hmac("sha256", SECRET.encode(), base64.b64decode(salt), int(iterations))


class Session:
    """A connection that has logged in with SCRAM. `status` is that of the last ReadyForQuery."""

    def __init__(self, port, startup):
        self.startup, self.status, self.names = startup, b"I", set()
        self.socket = socket.create_connection(("127.0.0.1", port), TIME_LIMIT)
        self.file = self.socket.makefile("rb")
        first = b"n=,r=benchmark"
        self.authenticate(startup)
        challenge = self.authenticate(message(b"p", b"SCRAM-SHA-256\0" + struct.pack("!i", len(first) + 3) + b"n,," + first))
        nonce, salt, iterations = (part[2:] for part in challenge.split(b","))
        key, last = hmac.digest(salted_password(salt, iterations), b"Client Key", "sha256"), b"c=biws,r=" + nonce
        signature = hmac.digest(hashlib.sha256(key).digest(), b",".join([first, challenge, last]), "sha256")
        self.authenticate(message(b"p", last + b",p=" + base64.b64encode(bytes(a ^ b for a, b in zip(key, signature)))))
        self.greeting = self.receive()

    def authenticate(self, request):
        self.socket.sendall(request)
        kind, body = read_message(self.file)
        if kind != b"R":
            raise RuntimeError(f"could not log in: {body}")
        return body[4:]

    def receive(self):
        answer = [read_message(self.file)]
        while answer[-1][0] != b"Z":
            answer.append(read_message(self.file))
        self.status = answer[-1][1]
        return answer

    def run(self, request):
        self.socket.sendall(request)
        return self.receive()

    def close(self):
        with self.socket, self.file, contextlib.suppress(OSError):
            self.socket.sendall(TERMINATE)


class Recorder(socketserver.ThreadingTCPServer):
    """A proxy that needs no password. `groups` has a list of steps for each call of `begin_group`."""
    daemon_threads = True

    def __init__(self, server_port):
        super().__init__(("127.0.0.1", 0), RecordedSession)
        self.server_port, self.groups, self.lock = server_port, [], threading.Lock()

    def begin_group(self):
        with self.lock:
            self.groups.append([])


class RecordedSession(socketserver.StreamRequestHandler):
    def handle(self):
        while (startup := self.read_startup())[4:] in ENCRYPTION:
            self.wfile.write(b"N")
        session, self.texts = Session(self.server.server_port, startup), {}
        steps, answer = [Step(self.client_address[1], startup)], session.greeting
        try:
            while True:
                self.wfile.write(b"".join(message(*each) for each in answer))
                steps.append(self.read_step())
                with self.server.lock:
                    answer = self.forward(session, steps[-1])
                    # An unnamed statement stays next to its execution, or pgbouncer would give it to another session.
                    if steps[-1].tags or steps[-1].errors or steps[-1].is_named:
                        self.server.groups[-1] += steps
                        steps = []
        except (EOFError, ConnectionError):
            with self.server.lock:
                session.close()
                self.server.groups[-1] += [*steps, Step(self.client_address[1], TERMINATE)]

    def read_startup(self):
        length = self.rfile.read(4)
        return length + self.rfile.read(int.from_bytes(length, "big") - 4)

    def read_step(self):
        step, kind = Step(self.client_address[1], b""), None
        while kind not in (b"Q", b"S"):
            kind, body = read_message(self.rfile)
            step.request += message(kind, body)
            fields = body.split(b"\0", 2)
            if kind == b"X":
                raise EOFError
            if kind == b"Q":
                step.text = fields[0]
            if kind == b"P":
                self.texts[fields[0]] = fields[1]
            if kind in b"PB":
                name = fields[kind == b"B"]
                step.text, step.is_named = self.texts[name], bool(name)
        return step

    def forward(self, session, step):
        session.socket.sendall(step.request)
        if not select.select([session.socket], [], [], LOCK_WAIT)[0]:
            self.server.lock.release()
            select.select([session.socket], [], [])
            self.server.lock.acquire()
        answer = session.receive()
        step.tags, step.errors = bodies(answer, b"C"), bodies(answer, b"E")
        return answer


class Client:
    """Replays steps as they were recorded. Raises an error if their answers differ."""

    def __init__(self, name, port):
        self.name, self.port, self.sessions, self.played, self.different = name, port, {}, 0, []

    def play(self, step):
        if step.session not in self.sessions:
            self.sessions[step.session] = self.connect(step.request)
        elif step.request == TERMINATE:
            self.disconnect(self.sessions.pop(step.session))
        else:
            answer = self.run(self.sessions[step.session], step)
            # PDO ignores the error that pgbouncer causes by renaming the statement.
            if self.name == "pgbouncer" and step.text.startswith(b"DEALLOCATE pdo_"):
                return
            if (errors := bodies(answer, b"E")) and not step.errors:
                raise RuntimeError(f"{self.name}: {step.text} has failed only in the replay: {errors}")
            self.played += 1
            if bodies(answer, b"C") != step.tags:
                self.different.append(step.text)

    def connect(self, startup):
        return Session(self.port, startup)

    def disconnect(self, session):
        session.close()

    def run(self, session, step):
        return session.run(step.request)

    def finish(self):
        for session in self.sessions.values():
            session.close()
        if len(self.different) > MAX_DIFFERENT * self.played:
            raise RuntimeError(f"{self.name}: {len(self.different)} of {self.played} answers have other row counts, "
                               f"such as that of {self.different[0]}")
