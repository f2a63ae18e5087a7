"""Tries each database, user and password on the port in the argument, and prints the accepted logins."""

import itertools
import sys

import psycopg

DATABASES = ["a", "b", "all", "postgres", "template1", "pgbouncer"]
USERS = ["postgres", "alice", "bob", "md5_user", "scram_user", "password_user", "guest"]

for database, user, is_right in itertools.product(DATABASES, USERS, [True, False]):
    password = f"{user}_secret" if is_right else "outdated"
    login = dict(port=sys.argv[1], dbname=database, user=user, password=password, sslmode="disable", gssencmode="disable")
    try:
        connection = psycopg.connect(host="127.0.0.1", autocommit=True, **login)
    except psycopg.OperationalError:
        continue
    with connection:
        row = () if database == "pgbouncer" else connection.execute("SELECT current_user, current_database(), inet_server_port()").fetchone()
        print(database, user, password, *row)
