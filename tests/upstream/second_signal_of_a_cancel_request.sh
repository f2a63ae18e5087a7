#!/usr/bin/env bash
# One cancel request can cancel two statements: the running one, and the next one of the same connection. PostgreSQL up
# to 17 does this, as if the server process got the signal twice. PostgreSQL 18 and 19 do not.
#
# Seen with PostgreSQL 16.14, 17.10, 18.4 and 19.0.
#
# Expected: when the cancelled statement has been answered with 57014, the request has done its work.
# Observed: of 300 cancelled statements, this number was followed by one that failed with 57014, too. The client sends
# it without waiting for the first answer:
#           16.14    17.10    18.4    19.0
#           26       42       0       0
#
# Matters to a proxy: it must not send another statement on the connection before the server has closed the connection
# that brought the cancel request, even if the cancelled statement has been answered.
. "$(dirname "$0")/common"

# count_victims VERSION: cancels 300 statements, and prints how many of the statements after them fail.
count_victims() {
    start_server "$1"
    python3 - "$socket" <<'END'
import socket, struct, sys, threading, time

def connect():
    connection = socket.socket(socket.AF_UNIX)
    connection.connect(f"{sys.argv[1]}/.s.PGSQL.5432")
    return connection

def read(count):
    return connection.recv(count, socket.MSG_WAITALL)

def until_ready():
    """Returns the kinds of the messages up to ReadyForQuery, and the last BackendKeyData."""
    kinds, key = "", None
    while not kinds.endswith("Z"):
        kind, length = struct.unpack("!ci", read(5))
        body = read(length - 4)
        kinds += kind.decode()
        key = body if kind == b"K" else key
    return kinds, key

def cancel():
    time.sleep(0.005)
    with connect() as other:
        other.sendall(struct.pack("!ii", 16, 80877102) + key)
        other.recv(1)

connection = connect()
options = b"user\0postgres\0database\0postgres\0\0"
connection.sendall(struct.pack("!ii", len(options) + 8, 3 << 16) + options)
_, key = until_ready()
victims = 0
for _ in range(300):
    thread = threading.Thread(target=cancel)
    thread.start()
    for text in b"SELECT pg_sleep(5)", b"SELECT pg_sleep(0.01)":
        connection.sendall(b"Q" + struct.pack("!i", len(text) + 5) + text + b"\0")
    until_ready()
    victims += "E" in until_ready()[0]
    thread.join()
print(victims)
END
}

old=$(count_victims 17.10.0-beta.17)
new=$(count_victims 18.4.0-beta.17)
echo "next statements cancelled: $old of 300 with PostgreSQL 17.10, $new with 18.4"
[ "$old" -gt 0 ] && [ "$new" -eq 0 ] || { echo "The behaviour has changed."; exit 1; }
