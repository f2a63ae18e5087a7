# Copies the primary at the first start, then follows it.
set -e
[ -e "$PGDATA/PG_VERSION" ] || until pg_basebackup --host=primary --username=postgres --write-recovery-conf --pgdata="$PGDATA"; do
    sleep 1
done
chmod 700 "$PGDATA"
# By default, a standby would return to a restarted primary only after 5 s, and writes would wait for it.
exec postgres -c wal_retrieve_retry_interval=500ms
