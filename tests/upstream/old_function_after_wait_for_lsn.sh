#!/usr/bin/env bash
# After WAIT FOR LSN, a statement in the same transaction can still use the old definition of a function.
#
# Seen with PostgreSQL 19.0.
#
# A session on a standby has called f(). The primary replaces f(). The session then sends WAIT FOR LSN with the
# position of that commit, and SELECT f(), in one string. The standby replays the commit during the wait.
# Expected: the wait succeeds, and f() returns the new value.
# Observed: the wait succeeds, and f() returns the old value. It returns the new one if a statement before it has
# locked a table, or if it is sent in a message of its own.
#
# Matters to a proxy: it saves a round trip by sending the wait together with a read, to read its own writes.
. "$(dirname "$0")/common"

start_server 19.0.0-beta.20
start_standby "-c recovery_min_apply_delay=300ms"
found=$(run_python <<END
primary, standby = connect(), psycopg.connect(host="$standby_socket", user="postgres", autocommit=True)

def replace(value):
    primary.execute(f"CREATE OR REPLACE FUNCTION f() RETURNS int LANGUAGE sql AS 'SELECT {value}'")
    return "WAIT FOR LSN '%s'" % primary.execute("SELECT pg_current_wal_flush_lsn()").fetchone()

def last_value(text):
    cursor = standby.execute(text)
    while cursor.nextset():
        pass
    return cursor.fetchone()[0]

standby.execute(replace(1))
print(last_value("SELECT f()"), end=" ")
print(last_value(replace(2) + "; SELECT f()"), end=" ")
print(last_value(replace(3) + "; SELECT FROM pg_am LIMIT 0; SELECT f()"))
END
)
echo "values 1, 2 and 3 were read as: $found"
[ "$found" = "1 1 3" ] || { echo "The behaviour has changed."; exit 1; }
