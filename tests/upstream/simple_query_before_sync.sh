#!/usr/bin/env bash
# Since PostgreSQL 18, a simple query that follows an Execute without a Sync no longer commits the implicit transaction.
# The session stays in a transaction block, although nobody has sent BEGIN, and later simple queries do not end it either.
#
# Seen with PostgreSQL 18.4 and 18.6; 13.23, 16.14 and 17.10 commit.
#
# Expected: the simple query commits the INSERT of the Execute, and ReadyForQuery reports an idle session.
# Observed:           status in ReadyForQuery    rows that another session sees
#           17.10     I                          1
#           18.4      T                          0
#
# Matters to a proxy: if it sends a statement of its own ahead of a client's simple query, it must end that statement with a
# Sync or a COMMIT. Otherwise the client's write is confirmed, but never committed.
. "$(dirname "$0")/common"

# show_result VERSION: prints the status after the simple query, and the number of committed rows.
show_result() {
    start_server "$1"
    run_python <<'END'
import os, socket, struct
def message(kind, body):
    return kind + struct.pack("!i", len(body) + 4) + body
with connect() as observer, connect() as writer:
    observer.execute("CREATE TABLE t (n int)")
    # libpq refuses to send this sequence, so the messages go straight to its socket.
    raw = socket.socket(fileno=os.dup(writer.fileno()))
    raw.settimeout(30)
    raw.sendall(message(b"P", b"\0INSERT INTO t VALUES (1)\0\0\0") + message(b"B", bytes(8)) + message(b"E", bytes(5))
                + message(b"Q", b"SELECT 1\0"))
    answers, kind = raw.makefile("rb"), None
    while kind != b"Z":
        kind, length = struct.unpack("!ci", answers.read(5))
        body = answers.read(length - 4)
    print(body.decode(), observer.execute("SELECT count(*) FROM t").fetchone()[0])
END
}

for case in "17.10.0-beta.17 I 1" "18.4.0-beta.17 T 0"; do
    read -r version expected <<<"$case"
    found=$(show_result "$version")
    echo "PostgreSQL $version: $found"
    [ "$found" = "$expected" ] || { echo "The behaviour has changed: expected $expected."; exit 1; }
done
