"""Procrastinate: its schema, then jobs for three workers that wait for notifications."""

import asyncio
import logging
import sys

import procrastinate

JOBS = 60
# It warns about an application in the main module.
logging.getLogger("procrastinate.blueprints").setLevel(logging.ERROR)
logging.basicConfig(level=logging.WARNING)
app = procrastinate.App(connector=procrastinate.PsycopgConnector(min_size=12, max_size=12))
done = asyncio.Queue()


@app.task(name="record")
async def record(number):
    done.put_nowait(number)


async def main():
    async with app.open_async():
        await app.schema_manager.apply_schema_async()
        workers = [asyncio.create_task(app.run_worker_async(concurrency=4, install_signal_handlers=False)) for _ in range(3)]
        await asyncio.gather(*(record.defer_async(number=number) for number in range(JOBS)))
        assert sorted([await done.get() for _ in range(JOBS)]) == list(range(JOBS))
        while len(list(await app.job_manager.list_jobs_async(status="succeeded"))) < JOBS:
            pass
        print("idle", flush=True)
        await asyncio.to_thread(sys.stdin.read)
        assert all(worker.cancel() for worker in workers), "a worker has ended"
        await asyncio.wait(workers)


asyncio.run(main())
