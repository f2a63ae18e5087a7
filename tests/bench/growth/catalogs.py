"""Cases in which a database has many objects of one kind, which the schema cache must load, check and follow."""
import json
from functools import partial

from .case import Case, Step, calls, each, listed, reads

TABLES = "CREATE TABLE t# (id int)"
FUNCTION = "RETURNS int LANGUAGE plpgsql STABLE AS $$ BEGIN RETURN"


def chain(pattern, count):
    """Like `each`; @ is the number before #."""
    return [text.replace("@", str(before)) for before, text in enumerate(each(pattern, count))]


# Title, usual size, the DDL, and a statement that involves the objects.
SCHEMAS = [
    ("tables", 400, lambda n: each(TABLES, n), "TABLE t1"),
    ("schemas", 200, lambda n: each("CREATE SCHEMA s# CREATE TABLE t (id int)", n), "TABLE s1.t"),
    ("partitions", 150, lambda n: ["CREATE TABLE t (id int) PARTITION BY LIST (id)", *each("CREATE TABLE t# PARTITION OF t FOR VALUES IN (#)", n)],
     "UPDATE t SET id = 1 WHERE id = 1"),
    ("views on views", 30, lambda n: ["CREATE TABLE v0 (id int)", *chain("CREATE VIEW v# AS TABLE v@", n), f"CREATE VIEW v AS TABLE v{n}"], "TABLE v"),
    ("functions that call each other", 100, lambda n: [f"CREATE FUNCTION f0() {FUNCTION} 1; END $$",
                                                       *chain(f"CREATE FUNCTION f#() {FUNCTION} f@(); END $$", n),
                                                       f"CREATE FUNCTION f() {FUNCTION} f{n}(); END $$"], "SELECT f() FROM notes WHERE false"),
    ("overloaded functions", 100, lambda n: [*each(TABLES, n), *each(f"CREATE FUNCTION f(t#) {FUNCTION} 1; END $$", n)], "SELECT f(t1) FROM t1"),
    ("columns", 150, lambda n: [f"CREATE TABLE t ({listed('c# int DEFAULT abs(#) CHECK (c# > 0)', n)})"], "INSERT INTO t SELECT WHERE false"),
    ("triggers", 50, lambda n: [*each(TABLES, n), *each("CREATE FUNCTION f#() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN DELETE FROM t#; END $$", n),
                                *each("CREATE TRIGGER g# AFTER DELETE ON notes FOR EACH ROW EXECUTE FUNCTION f#()", n)], "DELETE FROM notes"),
    ("cascading foreign keys", 100, lambda n: each("CREATE TABLE t# (id int REFERENCES items ON DELETE CASCADE)", n), "DELETE FROM items WHERE false"),
]


def schema_steps(ddl, text, instance, size):
    instance.use_own_database(ddl(size))
    yield Step("start", instance.start)
    session = instance.connect()
    yield Step("20 statements", partial(session.run, "simple", each(f"{text} -- #", 20)))
    yield Step("5 times DDL and a statement", partial(session.run, "simple", [
        statement for ddl in each("ALTER TABLE items ADD COLUMN c# int", 5) for statement in (ddl, text)]))
    yield reads(session)
    yield from calls(instance, [f"PGPOOL EXPLAIN ROUTE {text}", "bctl doctor"])


def migration(instance, size):
    instance.use_own_database()
    instance.start()
    session = instance.connect()
    for way, table in (("simple", "a"), ("one query", "b"), ("pipeline", "c")):
        texts = zip(each(f"CREATE TABLE {table}# (id int)", size), each(f"TABLE {table}#", size), strict=True)
        yield Step(way, partial(session.run, way, [text for pair in texts for text in pair]))


def used_tables(parameters, instance, size):
    instance.use_own_database(each(TABLES, size))
    instance.start(*parameters)
    session = instance.connect()
    yield Step("read each", partial(session.run, "simple", each("SELECT * FROM t# WHERE id = 1", size)))
    yield Step("write each", partial(session.run, "simple", each("INSERT INTO t# VALUES (1)", size)))
    yield Step("write each in a transaction", partial(session.run, "simple", ["BEGIN", *each("INSERT INTO t# VALUES (1); TABLE t#", size), "COMMIT"]))
    yield Step("read all in a UNION", partial(session.sql, " UNION ALL ".join(each("TABLE t#", size))))
    yield reads(session)


def placement(instance, size):
    instance.use_own_database(each("CREATE TABLE t# AS SELECT # AS id", size))
    instance.start("ai_cache_placement = always")
    session, texts = instance.connect(), each("SELECT * FROM t# WHERE id = 1", size)
    yield Step("learn", partial(instance.wait_until, lambda: session.run("simple", texts) or json.loads(
        instance.rest("GET", "ai-stats"))["placement"]["active"]))
    yield reads(session, "SELECT * FROM t1 WHERE id = $1")
    yield from calls(instance, ["GET ai-stats", "bctl -t ai", "SHOW POOL_PLACEMENT", "SHOW POOL_BUFFERS", "PGPOOL EXPLAIN ROUTE TABLE t1"])


CASES = [
    *(Case(f"schema: {title}", usual, partial(schema_steps, ddl, text)) for title, usual, ddl, text in SCHEMAS),
    Case("schema: a migration", 30, migration),
    Case("schema: tables in use", 150, partial(used_tables, [])),
    Case("query cache: tables", 150, partial(used_tables, ["memory_cache_enabled = on"])),
    Case("cache placement: tables", 30, placement),
]
