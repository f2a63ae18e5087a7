"""Cases in which one session sends much: a long text, a long series of statements, or many messages of the protocol."""
from functools import partial

from traffic import message

from .case import READ, Case, Step, each, listed, reads
from .wire import SYNC, WAYS, bind, execute, parse, query, round_trips, with_literals

# Title, usual size, and the statement.
TEXTS = [
    ("IN list", 5000, lambda n: f"SELECT * FROM items WHERE id IN ({listed('#', n)})"),
    ("IN list of parameters", 3000, lambda n: (f"SELECT * FROM items WHERE name IN ({listed('$#', n)})", *each("name #", n))),
    ("rows of an INSERT", 3000, lambda n: (f"INSERT INTO orders (item) VALUES {listed('($#)', n)}", *range(n))),
    ("conditions", 300, lambda n: f"SELECT * FROM notes WHERE {listed('(item = # AND length(body) > #)', n, ' OR ')}"),
    ("branches of a UNION", 100, lambda n: listed("SELECT id FROM items WHERE id = #", n, " UNION ALL ")),
    ("branches of a CASE", 1000, lambda n: f"SELECT CASE id {listed('WHEN # THEN now()::date + #', n, ' ')} END FROM items LIMIT 1"),
    ("columns", 160, lambda n: f"SELECT {listed('lower(name) AS c#', n)} FROM items WHERE id = 1"),
    ("subqueries", 100, lambda n: f"SELECT {listed('(SELECT name FROM items i# WHERE id = #)', n)}"),
    ("WITH queries", 100, lambda n: f"WITH {listed('w# AS (TABLE items)', n)} TABLE w1"),
    ("nested calls", 100, lambda n: f"SELECT {'lower(' * n}name{')' * n} FROM items WHERE id = 1"),
    ("chain of operators", 200, lambda n: f"SELECT {listed('name', n, ' || ')} FROM items WHERE id = 1"),
    ("calls of set_config", 160, lambda n: "SELECT " + listed("set_config('app.s#', '#', false)", n)),
    ("calls of pg_advisory_lock", 160, lambda n: f"SELECT {listed('pg_advisory_lock_shared(#)', n)}"),
    ("schemas in the search path", 300, lambda n: f"SET search_path = {listed('s#', n)}, public"),
    ("arguments of a call", 2000, lambda n: f"SELECT coalesce({listed('f.c + #', n)}) FROM (SELECT 1 c) f"),
    ("comments", 5000, lambda n: f"{listed('/* # */', n, ' ')} SELECT 1"),
    ("tags of sqlcommenter", 2000, lambda n: "SELECT 1 /*" + listed("k#='v#'", n, ",") + "*/"),
    ("lines of a DO block", 500, lambda n: f"DO $$ BEGIN {listed('PERFORM name FROM items WHERE id = #;', n, ' ')} END $$"),
    ("escapes in a literal", 50_000, lambda n: "SELECT length(E'" + "ä\\n''" * n + "')"),
    ("bytes of a value", 2_000_000, lambda n: ("SELECT length($1)", "x" * n)),
    ("rows of a result", 20_000, lambda n: f"SELECT generate_series(1, {n})"),
    ("bytes of a result", 4_000_000, lambda n: f"SELECT repeat('x', {n})"),
    ("rows of COPY TO", 20_000, lambda n: f"COPY (SELECT generate_series(1, {n})) TO STDOUT"),
    ("notices", 2000, lambda n: f"DO $$ BEGIN FOR i IN 1..{n} LOOP RAISE NOTICE '%', i; END LOOP; END $$"),
]
# Texts that stay short enough to be prepared automatically. Each execution has another number in place of @.
FREQUENT_TEXTS = [
    ("IN list", 300, lambda n: f"SELECT name FROM items WHERE id IN (@, {listed('#', n)}) ORDER BY id LIMIT 1"),
    ("conditions", 100, lambda n: f"SELECT * FROM items WHERE id = @ AND {listed('id <> -#', n, ' AND ')}"),
    ("columns", 100, lambda n: f"SELECT {listed('id + # AS c#', n)} FROM items WHERE id = @"),
    ("subqueries", 20, lambda n: f"SELECT {listed('(SELECT name FROM items i# WHERE id = @ LIMIT 1)', n)}"),
]
# The longest texts that `PGPOOL EXPLAIN ROUTE` and `POST /api/v1/route` accept.
EXPLAIN_LIMIT, REST_LIMIT = 1 << 20, 1 << 16


def repeated(count, *texts):
    """Returns this number of statements, which take the texts in turn. Both # and $1 are the number of the turn."""
    return [(text.replace("#", str(turn)), *[turn] * ("$1" in text)) for turn in range(count // len(texts)) for text in texts]


# Title, usual number of statements, the statement before them if there is one, and their texts.
SERIES = [
    ("reads", 900, "", [READ]),
    ("reads that never repeat", 500, "", ["SELECT name AS c# FROM items WHERE id = $1"]),
    ("inserts", 900, "BEGIN", ["INSERT INTO orders (item) VALUES ($1)"]),
    ("inserts and reads", 500, "", ["INSERT INTO notes VALUES ($1)", READ]),
    ("inserts and lastval", 300, "", ["INSERT INTO orders (item) VALUES ($1)", "SELECT lastval()"]),
    ("transactions", 600, "", ["BEGIN READ ONLY", READ, "COMMIT"]),
    ("tenants by set_config", 900, "BEGIN", ["SELECT set_config('app.tenant', $1::int::text, true)", READ]),
    ("values of a setting", 500, "", ["SET app.tenant = #", READ]),
    ("custom settings", 19, "", ["SET app.s# = 1"]),
    ("custom settings beyond the limit", 100, "", ["SET app.s# = 1"]),
    ("local settings", 200, "BEGIN", ["SET LOCAL app.s# = 1"]),
    ("advisory locks", 900, "", ["SELECT pg_advisory_lock_shared($1)"]),
    ("nested savepoints", 500, "BEGIN", ["SAVEPOINT s#", "SET LOCAL app.tenant = #"]),
    ("released savepoints", 900, "BEGIN", ["SAVEPOINT s#", READ, "RELEASE s#"]),
    ("PREPARE", 500, "", ["PREPARE p# AS SELECT name FROM items WHERE id = #", "EXECUTE p#"]),
    ("cursors", 300, "BEGIN", ["DECLARE c# CURSOR FOR TABLE items"]),
    ("cursors WITH HOLD", 200, "", ["DECLARE c# CURSOR WITH HOLD FOR SELECT #"]),
    ("temporary tables", 100, "", ["CREATE TEMP TABLE t# (id int)", "TABLE t#"]),
    ("channels", 95, "", ["LISTEN c#"]),
    ("notifications", 500, "LISTEN c", ["NOTIFY c, '#'"]),
]
# The ways that need a round trip for each statement take the most time, so they send only this share of a series.
SHARES = {"simple": 0.2, "extended": 0.2}

# Title, usual size, and the round trips.
MESSAGES = [
    ("named statements", 500, lambda n: [(parse(f"{READ} AND {key} > 0", f"s{key}") + bind([1], f"s{key}") + execute() + SYNC, 1)
                                         for key in range(n)]),
    ("named statements in a pipeline", 1000, lambda n: [
        (b"".join(parse(f"{READ} AND {key} > 0", f"s{key}") + bind([1], f"s{key}") + execute() for key in range(n)) + SYNC, 1),
        (b"".join(message(b"C", b"Ss%d\0" % key) for key in range(n)) + SYNC, 1)]),
    ("portals", 500, lambda n: [(query("BEGIN"), 1), (parse("TABLE items") + b"".join(
        bind(portal=name) + execute(name, 1) for name in each("p#", n)) + SYNC, 1)]),
    ("fetches from a portal", 3000, lambda n: [(parse(f"SELECT generate_series(1, {n})") + bind() + execute(rows=1) * n + SYNC, 1)]),
    ("flushes", 2000, lambda n: [(parse(READ) + (bind([1]) + message(b"D", b"P\0") + execute() + message(b"H")) * n + SYNC, 1)]),
    ("queries without waiting", 1000, lambda n: [(b"".join(query(with_literals(READ, key)) for key in range(n)), n)]),
    ("rows of COPY FROM", 20_000, lambda n: [(query("BEGIN"), 1), (
        query("COPY notes FROM STDIN") + message(b"d", b"1\tnote\n") * n + message(b"c"), 1)]),
]

# The cases above that also run in the replicating modes, and those that run only there.
REPLICATED = {"rows of an INSERT", "IN list", "reads", "inserts", "released savepoints", "named statements in a pipeline", "rows of COPY FROM"}
REPLICATED_TEXTS = [
    ("calls of now()", 50, lambda n: f"INSERT INTO orders (created) VALUES {listed('(now())', n)}"),
    ("calls of nextval", 200, lambda n: "INSERT INTO notes (item) VALUES " + listed("(nextval('orders_id_seq'))", n)),
]


def start(instance, mode):
    if mode:
        instance.nodes = [servers.ports[0] for servers in instance.clusters]
        # Other cases have advanced the sequence on only one of these servers.
        for servers in instance.clusters:
            servers.sql(servers.ports[0], "TRUNCATE orders RESTART IDENTITY", instance.database)
    instance.start(*[f"backend_clustering_mode = {mode}"] * bool(mode))


def text_steps(statement, usual, instance, size, mode=""):
    start(instance, mode)
    [(text, *values), largest] = [(built,) if isinstance(built, str) else built for built in map(statement, (size, 10 * usual))]
    # The blanks make the texts differ, so that no step finds its text in a cache.
    for blanks, way in enumerate(("simple", "extended")):
        yield Step(way, partial(instance.connect().play, round_trips(way, [(text + " " * blanks, *values)])))
    text, length = with_literals(text, *values), len(with_literals(*largest).encode())
    if not mode and length < EXPLAIN_LIMIT:
        yield Step("PGPOOL EXPLAIN ROUTE", partial(instance.call, f"PGPOOL EXPLAIN ROUTE {text}  "))
    if not mode and length < REST_LIMIT:
        yield Step("POST route", partial(instance.post, "route", {"sql": f"{text}   ", "database": instance.database}))


def frequent_steps(text, instance, size):
    instance.start()
    for way in ("simple", "extended"):
        yield Step(f"30 times, {way}", partial(instance.connect().run, way, [text(size).replace("@", str(key)) for key in range(30)]))


def series_steps(first, texts, instance, size, mode=""):
    start(instance, mode)
    for way in reversed(WAYS):
        session = instance.connect()
        session.sql(first)
        yield Step(way, partial(session.play, round_trips(way, repeated(int(size * SHARES.get(way, 1)), *texts))))
        if way == "pipeline with syncs":
            yield reads(session)
        session.close()


def message_steps(trips, instance, size, mode=""):
    start(instance, mode)
    session = instance.connect()
    yield Step("send", partial(session.play, trips(size)))
    yield reads(session)


def text_cases(texts):
    return [Case(title, usual, partial(text_steps, statement, usual)) for title, usual, statement in texts]


STREAMING = [*text_cases(TEXTS),
             *(Case(f"frequent read, {title}", usual, partial(frequent_steps, text)) for title, usual, text in FREQUENT_TEXTS),
             *(Case(title, usual, partial(series_steps, first, texts)) for title, usual, first, texts in SERIES),
             *(Case(title, usual, partial(message_steps, trips)) for title, usual, trips in MESSAGES)]
CASES = [*(Case(f"session: {case.title}", case.usual, case.steps) for case in STREAMING),
         *(Case(f"{mode}: {case.title}", case.usual, partial(case.steps, mode=mode))
           for mode in ("native_replication", "snapshot_isolation")
           for case in [*(case for case in STREAMING if case.title in REPLICATED), *text_cases(REPLICATED_TEXTS)])]
