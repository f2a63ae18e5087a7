"""Django and a pool of asyncpg on the tables of a shop. With the argument `migrate`, Django's migrations instead."""

import asyncio
import functools
import io
import os
import random
import sys
import threading
import time

import asyncpg
import django
from django.conf import settings
from django.core.management import call_command
from django.db import close_old_connections, connection, models, transaction

import events

settings.configure(
    DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", "NAME": os.environ["PGDATABASE"], "CONN_MAX_AGE": None}},
    INSTALLED_APPS=["django.contrib.auth", "django.contrib.contenttypes"],
)
django.setup()


class Model(models.Model):
    class Meta:
        abstract = True
        app_label = "shop"


class Article(Model):
    price = models.IntegerField()


class Event(Model):
    month = models.IntegerField()
    article = models.ForeignKey(Article, models.DO_NOTHING)


class Order(Model):
    amount = models.IntegerField()


class Discount(Model):
    pass


def any_id():
    return random.randint(1, 100)


def request(view):
    """Ends a request as Django's handler does."""

    @functools.wraps(view)
    def serve():
        try:
            view()
        finally:
            close_old_connections()

    return serve


@request
def page():
    article = any_id()
    assert Article.objects.get(id=article).price == article


@request
@transaction.atomic
def recent_events():
    found = Event.objects.select_related("article").filter(month=random.choice((3, 4)), id=any_id())
    assert len(found) == 1


@request
def order():
    with transaction.atomic():
        amount = Article.objects.get(id=any_id()).price - Discount.objects.count()
        created = Order.objects.create(amount=amount)
    assert Order.objects.get(id=created.id).amount == amount


@request
def report():
    """A transaction that cannot be repeated on another node. It is open most of the time."""
    with transaction.atomic():
        connection.cursor().execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ READ ONLY")
        before = Article.objects.count()
        time.sleep(0.3)
        assert Article.objects.count() == before


def migrate():
    call_command("migrate", stdout=io.StringIO())
    note = models.TextField(db_default="", db_index=True)
    note.contribute_to_class(Article, "note")
    with connection.schema_editor() as editor:
        editor.add_field(Article, note)
    with connection.schema_editor() as editor:
        editor.execute("ALTER TABLE shop_article ALTER note TYPE varchar(20)")
    with connection.schema_editor() as editor:
        editor.remove_field(Article, note)


async def serve_with_asyncpg():
    pool = await asyncpg.create_pool(min_size=3, max_size=3)

    async def check_price(session):
        article = any_id()
        assert await session.fetchval("SELECT price FROM shop_article WHERE id = $1", article) == article

    async def price():
        await check_price(pool)

    async def basket():
        async with pool.acquire() as session, session.transaction(readonly=True):
            await check_price(session)
            await asyncio.sleep(0.3)
            await check_price(session)

    async def export():
        assert await pool.copy_from_query("SELECT id FROM shop_article WHERE id <= 100", output=io.BytesIO()) == "COPY 100"

    await asyncio.gather(*map(events.repeat_async, (price, basket, export)))


if sys.argv[1:] == ["migrate"]:
    migrate()
else:
    for arguments in ((page, 0.1), (recent_events, 0.1), (order,), (report, 0.1)):
        threading.Thread(target=events.repeat, args=arguments, daemon=True).start()
    asyncio.run(serve_with_asyncpg())
