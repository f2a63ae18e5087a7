"""A pool of asyncpg that is larger than that of the servers. It resets a session at each release."""

import asyncio
import sys

import asyncpg

SCHEMA = """
CREATE EXTENSION "uuid-ossp";
CREATE TABLE item (id uuid PRIMARY KEY, amount int, updated_at timestamptz);
CREATE TABLE event (amount int) PARTITION BY RANGE (amount);
CREATE TABLE any_event PARTITION OF event DEFAULT;
CREATE FUNCTION touch() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN NEW.updated_at = now(); RETURN NEW; END';
CREATE TRIGGER touch BEFORE INSERT OR UPDATE ON item FOR EACH ROW EXECUTE FUNCTION touch();
CREATE PROCEDURE increment(uuid) LANGUAGE sql AS 'UPDATE item SET amount = amount + 1 WHERE id = $1';
"""
REQUESTS = 200


async def request(pool, amount):
    item = await pool.fetchval("INSERT INTO item VALUES (uuid_generate_v4(), $1) RETURNING id", amount)
    await pool.execute("CALL increment($1)", item)
    assert await pool.fetchval("SELECT amount FROM item WHERE id = $1", item) == amount + 1
    async with pool.acquire() as connection:
        await connection.execute("SELECT pg_advisory_lock($1)", amount)
        async with connection.transaction():
            await connection.execute("SELECT set_config('app.tenant', $1, true)", str(amount))
            await connection.copy_records_to_table("event", records=[(amount,)])
            own = "SELECT amount FROM event WHERE amount = current_setting('app.tenant')::int"
            assert [row[0] async for row in connection.cursor(own)] == [amount]


async def main():
    async with asyncpg.create_pool(min_size=20, max_size=20) as pool:
        await pool.execute(SCHEMA)
        await asyncio.gather(*(request(pool, amount) for amount in range(REQUESTS)))
        assert await pool.fetchval("SELECT count(*) FROM event") == REQUESTS
        print("idle", flush=True)
        sys.stdin.read()


asyncio.run(main())
