#!/usr/bin/env bash
# A value of the session survives RESET ALL if SET LOCAL … TO DEFAULT hides it at that moment. It returns with the commit.
#
# Seen with PostgreSQL 18.4 and 19.0.
#
# Expected: RESET ALL has the same effect as a RESET of each setting.
# Observed (work_mem after the commit; the default is 4MB):    RESET work_mem    RESET ALL
#                                                              4MB               9MB
#
# Matters to a proxy: if it takes the connection for clean after RESET ALL, the next client gets the value.
. "$(dirname "$0")/common"

# show_values VERSION: prints work_mem after a transaction with RESET work_mem, and after one with RESET ALL.
show_values() {
    start_server "$1"
    run_python <<'END'
found = []
for reset in ["RESET work_mem", "RESET ALL"]:
    with connect() as connection:
        for sql in ["SET work_mem = '9MB'", "BEGIN", "SET LOCAL work_mem TO DEFAULT", reset, "COMMIT"]:
            connection.execute(sql)
        found.append(connection.execute("SHOW work_mem").fetchone()[0])
print(*found)
END
}

for version in 18.4.0-beta.17 19.0.0-beta.20; do
    found=$(show_values "$version")
    echo "PostgreSQL $version: $found"
    [ "$found" = "4MB 9MB" ] || { echo "The behaviour has changed: expected 4MB 9MB."; exit 1; }
done
