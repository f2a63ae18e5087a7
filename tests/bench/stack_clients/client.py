"""The stacks of Python. ../stacks.py describes the input and the output.

Each function opens a pool, and returns the function for a request. It imports its own packages, since all of them would take seconds.
"""
import asyncio
import functools
import os
import sys

SQL = os.environ


def statements(kind, key, email):
    """Returns the texts of a request, with their values."""
    if kind == "lock":
        return [(SQL["LOCK"], key), (SQL["UNLOCK"], key)]
    if kind in ("ties", "allow_ties"):
        return [(SQL[kind.upper()], key % 200)]
    write = [(SQL["WRITE"], key)] if kind == "write" else []
    return [(SQL["BY_NUMBER"], key), *write, (SQL["BY_TEXT"], email), (SQL["BY_LIST"], [key, key + 1, key + 2])]


def with_asyncpg(port):
    import asyncpg
    loop = asyncio.new_event_loop()
    pool = loop.run_until_complete(asyncpg.create_pool(port=port, loop=loop))
    return lambda *request: sum(len(loop.run_until_complete(pool.fetch(*it))) for it in statements(*request))


def with_psycopg(port, **arguments):
    import psycopg_pool
    pool = psycopg_pool.ConnectionPool(f"port={port}", kwargs=arguments, open=True)
    pool.wait()

    def serve(*request):
        with pool.connection() as connection:
            cursors = [connection.execute(text.replace("$1", "%s"), [value]) for text, value in statements(*request)]
            return sum(len(cursor.fetchall()) for cursor in cursors if cursor.description)

    return serve


def with_sqlalchemy(port, scheme="postgresql", **arguments):
    from sqlalchemy import Column, ForeignKey, Integer, Text, create_engine, orm, select, update
    base, engine = orm.declarative_base(), create_engine(f"{scheme}://:{port}", **arguments)

    class Branch(base):
        __tablename__ = "branches"
        id, name = Column(Integer, primary_key=True), Column(Text)

    class Account(base):
        __tablename__ = "accounts"
        id, email, balance = Column(Integer, primary_key=True), Column(Text), Column(Integer)
        branch_id, branch = Column(ForeignKey(Branch.id)), orm.relationship(Branch)

    def serve(kind, key, email):
        with orm.Session(engine) as session:
            rows = [*session.scalars(select(Account).options(orm.joinedload(Account.branch)).where(Account.id == key))]
            if kind == "write":
                session.execute(update(Account).where(Account.id == key).values(balance=Account.balance + 1))
                session.commit()
            rows += session.scalars(select(Account).where(Account.email == email))
            rows += session.scalars(select(Account).where(Account.id.in_([key, key + 1, key + 2])))
            return len(rows)

    return serve


@functools.cache
def django_model(**options):
    import django
    from django.conf import settings
    from django.db import models
    database = {"ENGINE": "django.db.backends.postgresql", "NAME": os.environ["PGDATABASE"], "OPTIONS": options}
    settings.configure(DATABASES={"default": {}, **{port: {**database, "PORT": port} for port in os.environ["PORTS"].split()}})
    django.setup()

    class Branch(models.Model):
        name = models.TextField()

        class Meta:
            app_label, db_table = "bank", "branches"

    class Account(models.Model):
        branch, email, balance = models.ForeignKey(Branch, models.PROTECT), models.TextField(), models.IntegerField()

        class Meta:
            app_label, db_table = "bank", "accounts"

    return Account


def with_django(port, **options):
    from django.core import signals
    from django.db.models import F
    accounts = django_model(**options).objects.using(port)

    def serve(kind, key, email):
        signals.request_started.send(None)
        rows = [accounts.select_related("branch").get(id=key)]
        if kind == "write":
            accounts.filter(id=key).update(balance=F("balance") + 1)
        rows += [accounts.get(email=email), *accounts.filter(id__in=[key, key + 1, key + 2])]
        signals.request_finished.send(None)
        return len(rows)

    return serve


STACKS = {
    "asyncpg": with_asyncpg,
    "psycopg": with_psycopg,
    "psycopg, autocommit": functools.partial(with_psycopg, autocommit=True),
    "SQLAlchemy": with_sqlalchemy,
    "SQLAlchemy, pool_pre_ping": functools.partial(with_sqlalchemy, pool_pre_ping=True),
    "SQLAlchemy, psycopg2, pool_pre_ping": functools.partial(with_sqlalchemy, scheme="postgresql+psycopg2", pool_pre_ping=True),
    "Django": with_django,
    "Django, pool": functools.partial(with_django, pool=True),
}


def main():
    pool_of = functools.cache(STACKS[sys.argv[1]])
    for port, kind, key, email in map(str.split, sys.stdin):
        print(pool_of(port)(kind, int(key), email), flush=True)


main()
