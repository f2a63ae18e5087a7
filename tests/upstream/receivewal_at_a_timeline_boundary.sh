#!/usr/bin/env bash
# pg_receivewal cannot follow a promotion if the new timeline begins exactly at the start of a WAL file.
#
# Seen with PostgreSQL 18.6 of conda-forge, so this script needs micromamba.
#
# An idle primary completes a WAL file, as it does after archive_timeout, and then crashes. Its standby is promoted.
# Expected: pg_receivewal, which has all WAL of the old timeline, continues on the new one.
# Observed: each start fails with 'could not send replication command "START_REPLICATION": ' and no reason. It continues
# once its last file is renamed to .partial.
#
# Matters to a proxy: a WAL archive that follows the primary through the proxy stops after such a failover, although nothing is lost.
. "$(dirname "$0")/common"

micromamba create --yes --quiet --no-rc --root-prefix "$directory/conda" --prefix "$directory/native" \
    --override-channels --channel conda-forge postgresql=18.6 >/dev/null
PATH=$directory/native/bin:$PATH
export PGUSER=postgres LC_ALL=C
cd "$directory"
mkdir -m 777 primary standby archive
ln -s ../native primary/native
ln -s ../native standby/native
start() {
    as_user pg_ctl -w -D "$1/data" -l "$1/log" start \
        -o "-c listen_addresses='' -c unix_socket_directories='$directory/$1' -c wal_keep_size=1GB" >/dev/null
}
sql() { psql -XAtq -h "$directory/$1" -c "$2"; }
wait_for() { for _ in {1..300}; do if "$@"; then return; fi; sleep 0.1; done; return 1; }
is_true() { [ "$(sql "$@")" = t ]; }

as_user initdb -D primary/data -A trust -U postgres >/dev/null
start primary
as_user pg_basebackup -h "$directory/primary" -R -c fast -D standby/data
start standby
pg_receivewal -h "$directory/primary" --no-loop -D archive 2>/dev/null &
wait_for is_true primary "SELECT count(*) = 2 FROM pg_stat_replication WHERE state = 'streaming'"
sql primary "CREATE TABLE t ()"
last=$(sql primary "SELECT pg_walfile_name(pg_switch_wal() - 1)")
wait_for test -e "archive/$last"
wait_for is_true standby "SELECT (pg_last_wal_replay_lsn() - '0/0') % 16777216 = 0 AND to_regclass('t') IS NOT NULL"
as_user pg_ctl -D primary/data -m immediate stop >/dev/null
wait
rm -r primary/data
as_user pg_ctl -w -D standby/data promote >/dev/null

receive() { timeout 5 pg_receivewal -h "$directory/standby" --no-loop -D archive 2>&1 || true; }
found=$(receive | sed -n 1p)
echo "$found"
mv "archive/$last" "archive/$last.partial"
receive >/dev/null
ls archive
[ "$found" = 'pg_receivewal: error: could not send replication command "START_REPLICATION": ' ] &&
    compgen -G 'archive/00000002*.partial' >/dev/null || { echo "The behaviour has changed."; exit 1; }
