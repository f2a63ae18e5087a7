#!/usr/bin/env bash
# An empty `require_auth` makes libpq refuse a login with a password.
#
# Seen with the libpq of psycopg-binary 3.3.6 and PostgreSQL 19.0.
#
# Expected: an empty value means the same as none, as it does for `host`, `user` and `options`.
# Observed: authentication method requirement "" failed. The same holds for an empty PGREQUIREAUTH. A trusted login works.
#
# Matters to a program that passes its own setting on to psql or pg_rewind: it must remove the variable. Tests with a libpq
# before version 16 do not notice, since that ignores the variable.
. "$(dirname "$0")/common"

start_server 19.0.0-beta.20
demand_password ann
found=$(run_python <<'END'
import os
admin = connect()
admin.execute("CREATE ROLE ann LOGIN PASSWORD 'secret'")
dsn = f"host={admin.info.host} dbname=postgres user=ann password=secret"

def log_in(settings):
    try:
        psycopg.connect(f"{dsn} {settings}").close()
        return "accepted"
    except psycopg.OperationalError as error:
        return "refused" if 'requirement "" failed' in str(error) else str(error)

found = [log_in(""), log_in("require_auth=''")]
os.environ["PGREQUIREAUTH"] = ""
print(*found, log_in(""), log_in("user=postgres"))
END
)
echo "no value, empty setting, empty variable, trusted: $found"
[ "$found" = "accepted refused refused accepted" ] || { echo "The behaviour has changed."; exit 1; }
