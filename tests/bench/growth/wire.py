"""A client of PostgreSQL's protocol that sends the same statements in each of the ways that drivers do.

A statement is a text, or a tuple of a text and the values of its parameters.
"""
import contextlib
import re
import socket
import struct
import threading

from traffic import TERMINATE, message, read_message

# Seconds without an answer after which a step fails.
TIME_LIMIT = 30
SYNC = message(b"S")


def query(text):
    return message(b"Q", f"{text}\0".encode())


def parse(text, name=""):
    return message(b"P", f"{name}\0{text}\0\0\0".encode())


def bind(values=(), name="", portal=""):
    fields = [struct.pack("!i", len(value)) + value for value in (str(value).encode() for value in values)]
    return message(b"B", f"{portal}\0{name}\0\0\0".encode() + struct.pack("!H", len(fields)) + b"".join(fields) + b"\0\0")


def execute(portal="", rows=0):
    return message(b"E", f"{portal}\0".encode() + struct.pack("!i", rows))


def with_literals(text, *values):
    return re.sub(r"\$(\d+)", lambda match: repr(values[int(match[1]) - 1]), text) if values else text


def executions(statements):
    """Yields the messages of each statement. Like `executemany` of drivers, it parses a text only once if it is repeated."""
    previous = None
    for text, *values in statements:
        yield (parse(text) if text != previous else b"") + bind(values) + execute()
        previous = text


# Each way turns statements into round trips. A round trip has its bytes, and the number of ReadyForQuery messages that answer them.
WAYS = {
    "simple": lambda statements: [(query(with_literals(*statement)), 1) for statement in statements],
    "extended": lambda statements: [(parse(text) + bind(values) + execute() + SYNC, 1) for text, *values in statements],
    "one query": lambda statements: [(query(";".join(with_literals(*statement) for statement in statements)), 1)],
    "pipeline": lambda statements: [(b"".join(executions(statements)) + SYNC, 1)],
    "pipeline with syncs": lambda statements: [(SYNC.join(executions(statements)) + SYNC, len(statements))],
}


def round_trips(way, statements):
    return WAYS[way]([(statement,) if isinstance(statement, str) else statement for statement in statements])


class Session:
    """A connection that needs no password. Any error of the server raises a RuntimeError."""

    def __init__(self, port, **startup):
        self.socket = socket.create_connection(("127.0.0.1", port), TIME_LIMIT)
        self.file = self.socket.makefile("rb")
        fields = "".join(f"{name}\0{value}\0" for name, value in startup.items())
        self.exchange(message(b"", f"\0\3\0\0{fields}\0".encode()))

    def send(self, request):
        self.socket.sendall(request)

    def receive(self, count=1, kind=b"Z"):
        """Reads until this number of messages of a kind has arrived."""
        while count:
            received, body = read_message(self.file)
            if received == b"E":
                raise RuntimeError(" ".join(field[1:].decode() for field in body.split(b"\0") if field[:1] in (b"C", b"M")))
            count -= received == kind

    def exchange(self, request, count=1):
        def send():
            # If this fails, `receive` reports the cause.
            with contextlib.suppress(OSError):
                self.send(request)

        # The answers to a long request fill the socket's buffers, so they must be read while it is sent.
        if len(request) > 16384:
            threading.Thread(target=send, daemon=True).start()
        else:
            send()
        self.receive(count)

    def play(self, trips):
        for request, count in trips:
            self.exchange(request, count)

    def run(self, way, statements):
        self.play(round_trips(way, statements))

    def sql(self, text):
        self.exchange(query(text))

    def close(self):
        self.file.close()
        with contextlib.closing(self.socket), contextlib.suppress(OSError):
            self.socket.setblocking(False)
            self.socket.send(TERMINATE)
