"""Client for libpq, psycopg 2 and 3, and asyncpg. tests/interop/driver_table/drivers.rs describes its input and output."""

import asyncio
import contextlib
import functools
import sys

import asyncpg
import psycopg
import psycopg2
from psycopg import pq


class Libpq:
    """Calls the functions of libpq through psycopg.pq, which adds no messages."""

    def __init__(self, way, port, sql):
        self.way = way
        self.sql = sql.encode()
        self.connection = pq.PGconn.connect(f"port={port}".encode())
        if way == "PQexecPrepared":
            self.check(self.connection.prepare(b"s1", self.sql))

    @staticmethod
    def check(result):
        if result.status == pq.ExecStatus.FATAL_ERROR:
            raise psycopg.errors.error_from_result(result)
        return result

    def execute(self, key):
        match self.way:
            case "PQexec":
                return self.connection.exec_(self.sql.replace(b"$1", b"'%s'" % key))
            case "PQexecParams":
                return self.connection.exec_params(self.sql, [key])
            case "PQexecPrepared":
                return self.connection.exec_prepared(b"s1", [key])

    def read(self, keys, in_transaction):
        if in_transaction:
            self.check(self.connection.exec_(b"BEGIN"))
        try:
            return [self.check(self.execute(key.encode())).get_value(0, 0).decode() for key in keys]
        finally:
            if in_transaction:
                self.check(self.connection.exec_(b"COMMIT"))


class SwappedNames(Libpq):
    """Two sessions take turns. They have prepared the same two texts in a different order, as the sessions of a pool do."""

    def __init__(self, port, sql):
        self.sessions = []
        for name, other_name in (b"s1", b"s2"), (b"s2", b"s1"):
            connection = pq.PGconn.connect(f"port={port}".encode())
            self.check(connection.prepare(name, sql.encode()))
            self.check(connection.prepare(other_name, b"SELECT value FROM items WHERE id = 1"))
            self.sessions.append((connection, name, other_name))

    def execute(self, key):
        result = self.check(self.connection.exec_prepared(self.name, [key]))
        self.check(self.connection.exec_prepared(self.other_name, []))
        return result

    def read(self, keys, in_transaction):
        self.sessions.reverse()
        self.connection, self.name, self.other_name = self.sessions[0]
        return super().read(keys, in_transaction)


class Psycopg2:
    def __init__(self, _way, port, sql):
        self.sql = sql.replace("$1", "%s")
        self.connection = psycopg2.connect(port=port)

    def read(self, keys, in_transaction):
        self.connection.autocommit = not in_transaction
        values = []
        with self.connection if in_transaction else contextlib.nullcontext(), self.connection.cursor() as cursor:
            for key in keys:
                cursor.execute(self.sql, [key])
                values.append(cursor.fetchone()[0])
        return values


class Psycopg3:
    def __init__(self, way, port, sql):
        self.sql = sql.replace("$1", "%s")
        self.has_pipeline = "pipeline" in way
        self.connection = psycopg.connect(port=port, autocommit=True)
        if "prepare_threshold=None" in way:
            self.connection.prepare_threshold = None

    def read(self, keys, in_transaction):
        with self.connection.transaction() if in_transaction else contextlib.nullcontext():
            with self.connection.pipeline() if self.has_pipeline else contextlib.nullcontext():
                cursors = [self.connection.execute(self.sql, [key]) for key in keys]
            return [cursor.fetchone()[0] for cursor in cursors]


class Asyncpg:
    loop = asyncio.new_event_loop()

    def __init__(self, way, port, sql):
        self.way = way
        self.sql = sql
        options = {"statement_cache_size": 0} if "statement_cache_size=0" in way else {}
        self.connection = self.loop.run_until_complete(asyncpg.connect(port=port, **options))

    async def fetch(self, keys, in_transaction):
        async with self.connection.transaction() if in_transaction else contextlib.nullcontext():
            if "fetchrow" in self.way:
                return [(await self.connection.fetchrow(self.sql, key))[0] for key in keys]
            return [(await self.connection.fetch(self.sql, key))[0][0] for key in keys]

    def read(self, keys, in_transaction):
        return self.loop.run_until_complete(self.fetch(keys, in_transaction))


@functools.cache
def session(driver, way, port, sql):
    if "swapped names" in way:
        return SwappedNames(port, sql)
    drivers = {"libpq": Libpq, "psycopg 2": Psycopg2, "psycopg 3": Psycopg3, "asyncpg": Asyncpg}
    return drivers[driver](way, int(port), sql)


for line in sys.stdin:
    driver, way, port, sql, scope, *keys = line.rstrip("\n").split("\t")
    try:
        print(*session(driver, way, port, sql).read(keys, scope == "transaction"), flush=True)
    except (psycopg.Error, asyncpg.PostgresError) as error:
        print("error", error.sqlstate or repr(error), flush=True)
    except psycopg2.Error as error:
        print("error", error.pgcode or repr(error), flush=True)
