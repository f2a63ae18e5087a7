"""Cases in which pgbalancer has many of something: sessions, users, nodes, events and so on. The steps include the reports about them."""
import itertools
import time
from functools import partial

from .case import READ, Case, Step, calls, each, logins, reads
from .instance import ADDRESSES, DATABASE
from .wire import query

WRITE = "DELETE FROM notes WHERE false"
SUMMARIES = ["GET status", "GET /metrics", "GET gain", "bctl health"]
SESSIONS = ["GET sessions", "GET locks", "GET processes", "bctl -t sessions", "bctl -j sessions", "pcp_proc_info --all",
            "SHOW POOL_SESSIONS", "SHOW POOL_PROCESSES", "console SHOW CLIENTS", "console SHOW SOCKETS", "console SHOW LISTS"]
POOLS = ["GET pools", "GET pools/usage", "GET pools/stats", "GET traffic", "bctl -t pools", "bctl -t traffic", "SHOW POOL_POOLS",
         "SHOW POOL_TRAFFIC", "console SHOW POOLS", "console SHOW SERVERS", "console SHOW STATS", "console SHOW DATABASES",
         "console SHOW USERS"]
STATEMENTS = ["GET statements", "GET statements?limit=10", "GET statements/slower", "GET errors", "GET ai-stats", "bctl -t statements top",
              "bctl -t gain", "SHOW POOL_STATEMENTS", "SHOW POOL_AI_STATEMENTS"]
NODES = ["GET nodes", "GET health/stats", "GET history", "GET replication", "GET ai-stats", "bctl -t nodes", "bctl -t ai", "bctl doctor",
         "pcp_node_info --all", "pcp_pool_status", "SHOW POOL_NODES", "SHOW POOL_HEALTH_CHECK_STATS", "PGPOOL EXPLAIN ROUTE TABLE items"]
RULES = ["GET statements/rules", "bctl -t rules", "SHOW POOL_RULES", "PGPOOL EXPLAIN ROUTE TABLE items"]
EVENTS = ["GET events?follow=0", "bctl events --since 1h"]


def others(instance):
    """Returns the steps of clients whose cost should not depend on the population."""
    return [reads(instance.connect()), logins(instance)]


def send_all(sessions, text):
    for session in sessions:
        session.send(query(text))


def receive_all(sessions, count=1, kind=b"Z"):
    for session in sessions:
        session.receive(count, kind)


def read_as_each(instance, startups):
    for startup in startups:
        instance.connect(**startup).run("simple", [(READ, 1)])


def idle_sessions(instance, size):
    instance.run_directly(["DROP USER IF EXISTS reader", "CREATE USER reader IN ROLE pg_read_all_data"])
    instance.start()
    yield Step("log in", partial(read_as_each, instance, [{"user": "reader"}] * size))
    yield from others(instance)
    yield from calls(instance, [*SUMMARIES, *SESSIONS, "SHOW POOL_POOLS", "console SHOW POOLS", "bctl reload", "bctl pause", "bctl resume",
                                "bctl nodes detach 1", "console KILL_USER reader"])


def applications(instance, size):
    instance.start()
    yield Step("log in", partial(read_as_each, instance, [{"application_name": name, "options": f"-c app.tenant={name}"}
                                                          for name in each("app#", size)]))
    yield from [*others(instance), *calls(instance, SUMMARIES)]


def waiting_sessions(text, instance, size):
    instance.start("default_pool_size = 1", "load_balance_mode = off")
    holder, *sessions = [instance.connect() for _ in range(size + 1)]
    holder.sql(f"BEGIN; {WRITE}")

    yield Step("queue", lambda: send_all(sessions, text) or instance.call("SHOW POOL_VERSION"))
    yield from calls(instance, [*SUMMARIES, "GET sessions", "GET pools/usage", "console SHOW POOLS"])
    yield Step("serve", lambda: holder.sql("COMMIT") or receive_all(sessions))


def held_sessions(hold, release, instance, size):
    instance.start()
    sessions = [instance.connect() for _ in range(size)]
    instance.call(hold)
    yield Step("serve", lambda: send_all(sessions, "TABLE items LIMIT 1") or instance.call(release) or receive_all(sessions))


def locks(instance, size):
    instance.start("default_pool_size = 1000")
    holder, *sessions = [instance.connect() for _ in range(size + 1)]
    holder.sql("BEGIN; UPDATE items SET name = name WHERE id = 1")
    send_all(sessions, "UPDATE items SET name = name WHERE id = 1")
    instance.wait_until(lambda: int(instance.servers.value("SELECT count(*) FROM pg_locks WHERE NOT granted")) == size)
    yield from calls(instance, ["GET locks", "bctl -t locks", "GET sessions", *SUMMARIES])
    yield Step("serve", lambda: holder.sql("COMMIT") or receive_all(sessions))


def listeners(channel, instance, size):
    instance.start()
    sessions, notifications = [instance.connect() for _ in range(size)], 100

    def listen():
        for session, name in zip(sessions, each(channel, size), strict=True):
            session.sql(f"LISTEN {name}")

    yield Step("LISTEN", listen)
    notify = f"SELECT pg_notify(name, id::text) FROM unnest(ARRAY{sorted(set(each(channel, size)))}) name, generate_series(1, {notifications}) id"
    yield Step(f"{notifications} notifications each", lambda: instance.connect().sql(notify) or receive_all(sessions, notifications, b"A"))
    yield from others(instance)


def tracked_statements(instance, size):
    instance.start("max_tracked_statements = 10000")
    # Columns, unlike aliases and literals, change the fingerprint.
    shapes = itertools.islice(itertools.product(("id", "name", "length(name)", "-id"), repeat=7), size)
    yield Step("run", partial(instance.connect().run, "simple", [f"SELECT {', '.join(shape)} FROM items WHERE id = 1" for shape in shapes]))
    yield from [*others(instance), *calls(instance, [*SUMMARIES, *STATEMENTS, "bctl reload"])]


def cached_results(instance, size):
    instance.start("memory_cache_enabled = on")
    session, texts = instance.connect(), each("SELECT name, # FROM items WHERE id = 1", size)
    yield Step("fill", partial(session.run, "simple", texts))
    yield Step("hit", partial(session.run, "simple", texts))
    yield Step("100 writes", partial(session.run, "simple", ["UPDATE items SET name = name WHERE id = 2"] * 100), is_flat=True)
    yield from calls(instance, ["GET cache/stats", "SHOW POOL_CACHE", "bctl cache invalidate", "pcp_invalidate_query_cache"])


def users(instance, size):
    names = each(f"user_{size}_#", size)
    instance.run_directly(f"CREATE USER {name} IN ROLE pg_read_all_data" for name in names)
    instance.start("load_balance_mode = off")
    yield Step("log in", partial(read_as_each, instance, [{"user": name} for name in names]))
    yield from [*others(instance), *calls(instance, [*SUMMARIES, *POOLS, "bctl reload", "console RECONNECT"])]


def databases(instance, size):
    names = each("database#", size)
    for name in names:
        instance.enter_context(instance.servers.copy(name, "template1"))
    instance.servers.catch_up()
    instance.start()
    yield Step("log in", partial(read_as_each, instance, [{"database": name} for name in names]))
    yield from [*others(instance), *calls(instance, [*SUMMARIES, "bctl doctor"])]


def aliases(instance, size):
    names = [*each("alias#", size), DATABASE]
    instance.start(*(f"database_name{row} = {name}\ndatabase_dbname{row} = {DATABASE}" for row, name in enumerate(names)))
    yield Step("log in", partial(read_as_each, instance, [{"database": name} for name in names]))
    yield from [*others(instance), *calls(instance, [*SUMMARIES, *POOLS, "bctl reload"])]


def nodes(instance, size):
    instance.nodes = instance.servers.ports[:1] + instance.servers.ports[1:] * (size - 1)
    yield Step("start", partial(instance.start, *(f"backend_hostname{node} = '{ADDRESSES[node]}'" for node in range(size))))
    # A read weighs all nodes, so its cost may grow with their number.
    yield from (Step(step.title, step.action) for step in others(instance))
    yield from calls(instance, [*SUMMARIES, *NODES, "bctl nodes detach 1", "pcp_attach_node 1", "bctl reload"])


def rules(instance, size):
    instance.start()
    yield Step("set", partial(instance.connect().run, "simple", each("PGPOOL RULE 'rule#' TAG 'action=#' TIMEOUT_MS 5000", size)))
    yield from [reads(instance.connect(), f"{READ} /*action='1'*/"), *calls(instance, [*SUMMARIES, *RULES])]


def events(instance, size):
    instance.start()
    yield Step("cause", partial(instance.connect().run, "simple", each("PGPOOL WEIGHT 1 #", size)))
    yield from calls(instance, [*SUMMARIES, *EVENTS])


def incidents(instance, size):
    """Blocks this number of pools, each with one session that holds its connection and one that waits."""
    names = each("alias#", size)
    instance.start("default_pool_size = 1", *(f"database_name{row} = {name}\ndatabase_dbname{row} = {DATABASE}"
                                              for row, name in enumerate([*names, DATABASE])))
    for name in names:
        holder, waiter = instance.connect(database=name), instance.connect(database=name)
        holder.sql(f"BEGIN; {WRITE}")
        waiter.send(query(WRITE))
    instance.wait_until(lambda: b'"blocked_pool"' in instance.rest("GET", "events?follow=0"))
    yield Step("2 s without a request", partial(time.sleep, 2))
    yield from calls(instance, [*SUMMARIES, *EVENTS])


CASES = [
    Case("sessions: idle", 1000, idle_sessions),
    Case("sessions: each with its own settings", 200, applications),
    Case("sessions: writes that wait for the pool", 300, partial(waiting_sessions, WRITE)),
    Case("sessions: reads that wait for the pool", 300, partial(waiting_sessions, "TABLE items LIMIT 1")),
    Case("sessions: in a pause", 300, partial(held_sessions, "PGPOOL PAUSE", "POST control/resume")),
    Case("sessions: under max_concurrent", 300, partial(held_sessions, "bctl rules set --client-user postgres --max-concurrent 2", "GET status")),
    Case("sessions: waiting for a lock", 25, locks),
    Case("listeners: one channel", 100, partial(listeners, "channel")),
    Case("listeners: a channel each", 100, partial(listeners, "channel#")),
    Case("tracked statements", 680, tracked_statements),
    Case("query cache: results", 500, cached_results),
    Case("users", 40, users),
    Case("databases: real", 3, databases),
    Case("databases: aliases", 40, aliases),
    Case("nodes", 4, nodes),
    Case("rules", 6, rules),
    Case("events", 100, events),
    Case("incidents: blocked pools", 30, incidents),
]
