"""Imports rows with the Python drivers and psqlODBC. tests/interop/driver_table/lost_transactions.rs describes its input and output."""

import asyncio
import contextlib
import functools
import glob
import logging
import os
import sys

import asyncpg
import psycopg
import psycopg2
import pyodbc
import sqlalchemy
from psycopg import pq
from sqlalchemy.orm import Session

# psycopg and SQLAlchemy log each rollback that fails.
logging.disable()
pyodbc.pooling = False


def with_savepoint_commands(execute, inserts):
    for insert in inserts:
        with contextlib.suppress(psycopg.Error, psycopg2.Error):
            execute("SAVEPOINT row")
            try:
                execute(insert)
                execute("RELEASE row")
                inserts.accept()
            except (psycopg.Error, psycopg2.Error):
                execute("ROLLBACK TO row")


def with_libpq(port, inserts):
    connection = pq.PGconn.connect(f"port={port}".encode())

    def execute(sql):
        if connection.exec_params(sql.encode(), []).status != pq.ExecStatus.COMMAND_OK:
            raise psycopg.Error()

    try:
        execute("BEGIN")
        with_savepoint_commands(execute, inserts)
        execute("COMMIT")
    finally:
        connection.finish()


def with_psycopg2(port, inserts):
    with contextlib.closing(psycopg2.connect(port=port)) as connection:
        with_savepoint_commands(connection.cursor().execute, inserts)
        connection.commit()


def with_psycopg3(port, inserts, has_pipeline=False):
    with contextlib.closing(psycopg.connect(port=port)) as connection:
        connection.execute("SELECT 1")
        with connection.pipeline() if has_pipeline else contextlib.nullcontext():
            for insert in inserts:
                with contextlib.suppress(psycopg.Error):
                    with connection.transaction():
                        connection.execute(insert)
                    inserts.accept()
        connection.commit()


async def with_asyncpg(port, inserts):
    connection = await asyncpg.connect(port=port)
    try:
        async with connection.transaction():
            for insert in inserts:
                with contextlib.suppress(Exception):
                    async with connection.transaction():
                        await connection.fetch(insert)
                    inserts.accept()
    finally:
        connection.terminate()


@functools.cache
def engine(driver, port):
    return sqlalchemy.create_engine(f"postgresql+{driver}://", connect_args={"port": port}, poolclass=sqlalchemy.NullPool)


def with_sqlalchemy(driver, port, inserts):
    with Session(engine(driver, port)) as session:
        for insert in inserts:
            with contextlib.suppress(sqlalchemy.exc.SQLAlchemyError):
                with session.begin_nested():
                    session.execute(sqlalchemy.text(insert))
                inserts.accept()
        session.commit()


def with_odbc(port, inserts, has_parameter=False):
    """psqlODBC sets the savepoints by itself."""
    [library] = glob.glob("/usr/lib/*/odbc/psqlodbcw.so")
    login = f"Server={os.environ['PGHOST']};Port={port};Database={os.environ['PGDATABASE']};Uid={os.environ['PGUSER']}"
    with contextlib.closing(pyodbc.connect(f"Driver={library};{login}")) as connection:
        for insert in inserts:
            with contextlib.suppress(pyodbc.Error):
                if has_parameter:
                    connection.execute(f"{insert} RETURNING ?::int", 0)
                else:
                    connection.execute(insert)
                inserts.accept()
        connection.commit()


class Inserts:
    """Yields the statements of an import, and records the rows that the driver has accepted."""

    def __init__(self, run, rows):
        self.run = run
        self.rows = rows
        self.accepted = []

    def __iter__(self):
        for self.row in self.rows:
            if self.row == "pause":
                print("paused", flush=True)
                sys.stdin.readline()
            else:
                yield f"INSERT INTO imported VALUES ({self.run}, {self.row})"

    def accept(self):
        self.accepted.append(self.row)


DRIVERS = {
    "libpq": with_libpq,
    "psycopg 2": with_psycopg2,
    "psycopg 3": with_psycopg3,
    "psycopg 3, pipeline": functools.partial(with_psycopg3, has_pipeline=True),
    "asyncpg": lambda port, inserts: asyncio.run(with_asyncpg(port, inserts)),
    "SQLAlchemy, psycopg 2": functools.partial(with_sqlalchemy, "psycopg2"),
    "SQLAlchemy, psycopg 3": functools.partial(with_sqlalchemy, "psycopg"),
    "psqlODBC": with_odbc,
    "psqlODBC, prepared": functools.partial(with_odbc, has_parameter=True),
}

for line in sys.stdin:
    driver, port, run, *rows = line.rstrip("\n").split("\t")
    inserts = Inserts(run, rows)
    try:
        DRIVERS[driver](int(port), inserts)
        print("committed", *inserts.accepted, flush=True)
    except Exception as error:
        print("failed", repr(error).replace("\n", " "), flush=True)
