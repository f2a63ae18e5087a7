#!/usr/bin/env bash
# After an error, the transaction that COMMIT AND CHAIN or ROLLBACK AND CHAIN begins is not READ ONLY any more,
# although the failed one was. PostgreSQL 19 keeps the options. Older versions keep them only if a savepoint was set.
#
# Seen with PostgreSQL 18.4 and 19.0; 13.23, 14.23, 15.18, 16.14 and 17.10 behave as 18.4.
#
# Expected: AND CHAIN always keeps the options, as its documentation says.
# Observed (transaction_read_only):    without savepoint    after a savepoint
#                     18.4             off                  on
#                     19.0             on                   on
#
# Matters to a proxy: it must know whether a transaction may write, and with which options to open it on other servers.
. "$(dirname "$0")/common"

# show_options VERSION: prints transaction_read_only in the chained transaction, without and after a savepoint.
show_options() {
    start_server "$1"
    run_python <<'END'
found = []
for savepoint in ["", "SAVEPOINT a"]:
    with connect() as connection:
        connection.execute("BEGIN READ ONLY")
        connection.execute(savepoint)
        try:
            connection.execute("SELECT 1/0")
        except psycopg.errors.DivisionByZero:
            pass
        connection.execute("ROLLBACK AND CHAIN")
        found.append(connection.execute("SHOW transaction_read_only").fetchone()[0])
print(*found)
END
}

for case in "18.4.0-beta.17 off on" "19.0.0-beta.20 on on"; do
    read -r version expected <<<"$case"
    found=$(show_options "$version")
    echo "PostgreSQL $version: $found"
    [ "$found" = "$expected" ] || { echo "The behaviour has changed: expected $expected."; exit 1; }
done
