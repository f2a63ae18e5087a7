"""Tries logins with and without TLS and over a Unix socket, and prints the accepted ones.

Arguments: port, socket directory, and the certificate and key of a client.
"""

import itertools
import sys

import psycopg

port, directory, cert, key = sys.argv[1:]
TRANSPORTS = {
    "plain": dict(host="127.0.0.1", sslmode="disable"),
    "tls": dict(host="127.0.0.1", sslmode="require", sslcert=cert, sslkey=key),
    "socket": dict(host=directory),
}
LOGINS = [(user, f"{user}_secret") for user in ["scram_user", "md5_user", "root", "alice"]] + [("md5_user", "outdated")]
SESSION = "SELECT current_user, current_database(), version, cipher FROM pg_stat_ssl WHERE pid = pg_backend_pid() AND txid_current() > 0"

for transport, database, (user, password) in itertools.product(TRANSPORTS, ["a", "b", "pgbouncer"], LOGINS):
    login = dict(port=port, dbname=database, user=user, password=password, gssencmode="disable")
    try:
        connection = psycopg.connect(autocommit=True, **login, **TRANSPORTS[transport])
    except psycopg.OperationalError:
        continue
    with connection:
        print(transport, database, user, password, *(() if database == "pgbouncer" else connection.execute(SESSION).fetchone()))
