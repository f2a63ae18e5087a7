#!/usr/bin/env bash
# pg_blocking_pids() names nobody for the startup process of a standby, although that waits for the lock of a session.
#
# Seen with PostgreSQL 19.0.
#
# A transaction on the standby has read a table. The primary truncates it, so the replay waits.
# Expected: pg_blocking_pids() of the startup process returns the reader, as for any process with wait_event_type Lock.
# Observed: it returns an empty array. pg_locks has both the lock of the reader and the request of the startup process.
#
# Matters to a proxy: before it can promote or re-point this standby, it must end the session that blocks the replay.
. "$(dirname "$0")/common"

start_server 19.0.0-beta.20
start_standby "-c max_standby_streaming_delay=-1"
found=$(run_python <<END
import time
primary = connect()
reader, watcher = (psycopg.connect(host="$standby_socket", user="postgres", autocommit=True) for _ in range(2))

def wait_for(query):
    for _ in range(300):
        if row := watcher.execute(query).fetchone():
            return row[0]
        time.sleep(0.1)

primary.execute("CREATE TABLE t ()")
wait_for("SELECT 1 FROM pg_class WHERE relname = 't'")
reader.execute("BEGIN; TABLE t")
primary.execute("TRUNCATE t")
print(wait_for("SELECT pg_blocking_pids(pid) FROM pg_stat_activity WHERE backend_type = 'startup' AND wait_event_type = 'Lock'"),
      wait_for("SELECT array_agg(granted ORDER BY granted) FROM pg_locks WHERE relation = 't'::regclass"))
END
)
echo "blockers, and which locks are granted: $found"
[ "$found" = "[] [False, True]" ] || { echo "The behaviour has changed."; exit 1; }
