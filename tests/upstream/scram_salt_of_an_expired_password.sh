#!/usr/bin/env bash
# After VALID UNTIL has passed, the SCRAM exchange of a role no longer has the salt that is stored in pg_authid.
#
# Seen with PostgreSQL 19.0.
#
# Expected: the server sends the stored salt, and refuses the login after the client's proof.
# Observed: it sends another salt, although rolpassword is unchanged. With NOLOGIN it sends the stored one.
#
# Matters to a pooler that logs in with the keys of a client's proof: another salt does not prove that the password has
# changed, and the server's own error never comes.
. "$(dirname "$0")/common"

start_server 19.0.0-beta.20
demand_password ann
found=$(run_python <<'END'
import re, socket, struct
admin = connect()
admin.execute("CREATE ROLE ann PASSWORD 'secret'")

def offered_salt():
    with socket.socket(socket.AF_UNIX) as server:
        server.connect(f"{admin.info.host}/.s.PGSQL.{admin.info.port}")
        first = b"n,,n=,r=abcdefghijklmnop"
        for kind, body in [(b"", b"\0\3\0\0user\0ann\0\0"), (b"p", b"SCRAM-SHA-256\0" + struct.pack("!i", len(first)) + first)]:
            server.sendall(kind + struct.pack("!i", len(body) + 4) + body)
            answer = server.recv(1000)
        return re.search(rb",s=([^,]+)", answer)[1].decode()

found = []
for options in ["LOGIN", "NOLOGIN", "LOGIN VALID UNTIL '2000-01-01'"]:
    admin.execute(f"ALTER ROLE ann {options}")
    stored = admin.execute("SELECT rolpassword::varchar FROM pg_authid WHERE rolname = 'ann'").fetchone()[0]
    found.append("stored" if offered_salt() in str(stored) else "other")
print(*found)
END
)
echo "salt with LOGIN, NOLOGIN, expired: $found"
[ "$found" = "stored stored other" ] || { echo "The behaviour has changed."; exit 1; }
