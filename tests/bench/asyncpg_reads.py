"""Sessions of asyncpg that read single rows. Prints their rate every second. Arguments: port, sessions."""
import asyncio
import random
import sys
import time

import asyncpg

PORT, SESSIONS = map(int, sys.argv[1:])
done = [0] * SESSIONS


async def read(number, session):
    while True:
        await session.fetchval("SELECT abalance FROM pgbench_accounts WHERE aid = $1", random.randint(1, 500000))
        done[number] += 1


async def report():
    while True:
        before, start = sum(done), time.monotonic()
        await asyncio.sleep(1)
        print(f"tps: {(sum(done) - before) / (time.monotonic() - start):.1f}", flush=True)


async def main():
    sessions = [await asyncpg.connect(f"postgres://postgres@127.0.0.1:{PORT}/bench") for _ in done]
    await asyncio.gather(report(), *map(read, range(SESSIONS), sessions))


asyncio.run(main())
