"""Logs in with psycopg, and prints the role. A hook of libpq supplies the token for OAUTHBEARER.
Arguments: connection string, token, number of logins."""

import ctypes
import sys

import psycopg

BEARER_TOKEN = 1
conninfo, token, logins = sys.argv[1], sys.argv[2].encode(), int(sys.argv[3])


class Request(ctypes.Structure):
    _fields_ = [(name, ctypes.c_char_p) for name in ("configuration", "scope", "poll", "cleanup", "token")]


@ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_int, ctypes.c_void_p, ctypes.POINTER(Request))
def supply_token(kind, _connection, request):
    if kind == BEARER_TOKEN:
        request.contents.token = token
    return kind == BEARER_TOKEN


# psycopg has its own copy of libpq.
with open("/proc/self/maps") as maps:
    ctypes.CDLL(next(line.split()[-1] for line in maps if "/libpq" in line)).PQsetAuthDataHook(supply_token)

for _ in range(logins - 1):
    psycopg.connect(conninfo).close()
with psycopg.connect(conninfo) as conn:
    print(conn.execute("SELECT current_user").fetchone()[0])
