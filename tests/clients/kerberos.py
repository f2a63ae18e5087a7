"""Logs in with asyncpg and prints the role. With the argument "token", only writes the first message of a login."""

import asyncio
import sys

import asyncpg
import gssapi


async def log_in():
    connection = await asyncpg.connect()
    print(await connection.fetchval("SELECT current_user"))
    await connection.close()


if sys.argv[1:] == ["token"]:
    service = gssapi.Name("postgres@localhost", gssapi.NameType.hostbased_service)
    sys.stdout.buffer.write(gssapi.SecurityContext(name=service).step())
else:
    asyncio.run(log_in())
