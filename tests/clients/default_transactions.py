"""Reads 100 times with psycopg's default transactions, or with read-only ones if the argument is read_only."""
import sys

import psycopg

with psycopg.connect() as connection:
    connection.read_only = "read_only" in sys.argv or None
    for number in range(100):
        connection.execute("SELECT %s::int", [number])
        connection.commit()
