#!/usr/bin/env bash
# Whether a prepared statement finds a new temporary table depends on what earlier users of the connection did, even
# after DISCARD ALL.
#
# Seen with PostgreSQL 19.0; 13.23, 15.18 and 18.4 do the same.
#
# A statement reads the permanent table t. Then the session creates a temporary table t, and executes it again.
# Expected: DISCARD ALL makes a used connection behave as a new one.
# Observed: on a new connection, the statement now reads the temporary table. If the connection ever had a temporary
# table before, the statement still reads the permanent one.
#
# Matters to a pooler: the same client gets other rows depending on the connection that it gets from the pool.
. "$(dirname "$0")/common"

start_server 19.0.0-beta.20
found=$(run_python <<'END'
connect().execute("CREATE TABLE t AS SELECT 'permanent' AS kind")
found = []
for earlier_use in ["", "CREATE TEMP TABLE other ()"]:
    with connect() as connection:
        connection.execute(earlier_use)
        connection.execute("DISCARD ALL")
        connection.execute("PREPARE q AS SELECT kind FROM t")
        connection.execute("EXECUTE q")
        connection.execute("CREATE TEMP TABLE t AS SELECT 'temporary' AS kind")
        found.append(connection.execute("EXECUTE q").fetchone()[0])
print(*found)
END
)
echo "new connection, used connection: $found"
[ "$found" = "temporary permanent" ] || { echo "The behaviour has changed."; exit 1; }
