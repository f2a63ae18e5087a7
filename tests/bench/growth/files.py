"""Cases with long configuration files: their check, the start, a reload, and the conversion of the files of other poolers."""
import hashlib
from functools import partial

from .case import Case, Step, calls, each, listed, logins, reads
from .instance import DATABASE

CHECKS = ["pgbalancer -t -f CONF", "bctl config check CONF", "bctl config diff CONF", "bctl doctor --security", "GET config", "SHOW POOL_STATUS",
          "pgbalancer --migrate CONF", "GET /metrics", "GET nodes", "GET gain"]
TRUST = "host all all 127.0.0.1/32 trust"


def hba_lines(count):
    return [f"host database{row} user{row} 10.{row >> 8}.{row & 255}.0/24 scram-sha-256" for row in range(count)]


def password_hashes(count):
    return {name: f"md5{hashlib.md5(name.encode()).hexdigest()}" for name in each("user#", count)}


# Title, usual size, and the lines of each file. Those of "" are added to the configuration file.
FILES = [
    ("pool_hba.conf", 1000, lambda n: {"": ["num_init_children = 8"], "pool_hba.conf": [TRUST, *hba_lines(n)]}),
    ("names in pool_hba.conf", 1000, lambda n: {"pool_hba.conf": [f"host all {listed('user#', n, ',')} 10.0.0.0/8 scram-sha-256", TRUST]}),
    ("pool_passwd", 1000, lambda n: {"": ["num_init_children = 8"], "pool_passwd": [":".join(user) for user in password_hashes(n).items()]}),
    ("table of databases", 400, lambda n: {"": [f"database_name{row} = alias{row}\ndatabase_dbname{row} = {DATABASE}" for row in range(n)]
                                           + [f"database_name{n} = '*'"]}),
    ("limits of users", 500, lambda n: {"": [f"{name} = '{listed(entry, n)}'" for name, entry in (
        ("user_pool_size_list", "user#:5"), ("max_user_connections_list", "user#:50"), ("max_user_client_connections_list", "user#:50"),
        ("query_timeout_list", "user:user#:10s"))]}),
    ("lists of patterns", 100, lambda n: {"": [f"{name} = '{listed(entry, n, separator)}'" for name, entry, separator in (
        ("write_function_list", "write_#_.*", ","), ("primary_routing_query_pattern_list", ".*table_#_.*", ";"),
        ("user_redirect_preference_list", "user#:standby", ","))]}),
]


def write(instance, files):
    for name, lines in files.items():
        (instance.directory / name).write_text("".join(f"{line}\n" for line in lines))


def file_steps(build, instance, size):
    files = build(size)
    parameters = files.pop("", [])
    write(instance, files)
    yield Step("start", partial(instance.start, *parameters))
    yield from [reads(instance.connect()), logins(instance),
                Step("PGPOOL SET", partial(instance.call, "PGPOOL SET client_idle_limit TO 60"), is_flat=True), *calls(instance, CHECKS)]
    # The logins keep the step open while the workers read the files.
    yield Step("reload, and logins", lambda: instance.call("POST control/reload") or logins(instance).action())


def pgbouncer_files(instance, size):
    server = f"host=127.0.0.1 port={instance.nodes[0]}"
    write(instance, {"userlist.txt": [f'"{name}" "{hashed}"' for name, hashed in password_hashes(size).items()], "hba.conf": hba_lines(size),
                     "pgbouncer.ini": ["[databases]", *each(f"database# = {server} pool_size=5", size), "[users]",
                                       *each("user# = max_user_connections=5", size), "[pgbouncer]", f"listen_port = {instance.pcp_port}",
                                       "auth_type = hba", "auth_hba_file = hba.conf", "auth_file = userlist.txt"]})
    (instance.directory / "new").mkdir()
    yield from calls(instance, ["pgbalancer -f new/pgbalancer.conf --migrate=pgbouncer.ini", "pgbalancer -t -f new/pgbalancer.conf"])


def pgpool_files(instance, size):
    write(instance, {"pool_hba.conf": hba_lines(size), "pool_passwd": [":".join(user) for user in password_hashes(size).items()],
                     "pgpool.conf": ["backend_hostname0 = '127.0.0.1'", f"backend_port0 = {instance.nodes[0]}", "enable_pool_hba = on",
                                     "sr_check_user = postgres", "num_init_children = 100", *["# a comment"] * size]})
    yield from calls(instance, ["pgbalancer --migrate pgpool.conf", "pgbalancer --migrate pgpool.conf --profile=recommended"])


CASES = [
    *(Case(f"files: {title}", usual, partial(file_steps, build)) for title, usual, build in FILES),
    Case("files: of pgbouncer", 400, pgbouncer_files),
    Case("files: of pgpool-II", 400, pgpool_files),
]
