"""Procrastinate or Chancy, as the argument says: a producer and a worker."""

import asyncio
import logging
import sys

import chancy
import procrastinate

import events

# It warns about an application in the main module.
logging.getLogger("procrastinate.blueprints").setLevel(logging.ERROR)
logging.basicConfig(level=logging.WARNING, handlers=[events.LogHandler()])


async def job():
    events.emit("job")


async def serve(add_job, work):
    async def enqueue():
        await add_job()

    async def worker():
        """Starts the worker again after its end, as a service manager does."""
        while True:
            (cause,) = await asyncio.gather(work(), return_exceptions=True)
            events.emit("worker", f"ended: {cause!r}")
            await asyncio.sleep(events.PAUSE)

    await asyncio.gather(events.repeat_async(enqueue), worker())


async def run_procrastinate():
    app = procrastinate.App(connector=procrastinate.PsycopgConnector(min_size=2, max_size=2))
    task = app.task(name="job")(job)

    # Without a periodic task, a worker does not notice the end of its listener, and only polls.
    @app.periodic(cron="0 0 1 1 *")
    @app.task(name="yearly")
    async def yearly(timestamp):
        pass

    async with app.open_async():
        await app.schema_manager.apply_schema_async()
        await serve(task.defer_async, lambda: app.run_worker_async(install_signal_handlers=False))


async def run_chancy():
    async def work():
        # The backoff is random, so a long one would decide the comparison.
        async with chancy.Worker(app, register_signal_handlers=False, backoff_max=events.PAUSE) as worker:
            await worker.wait_for_shutdown()

    async with chancy.Chancy("", log=logging.getLogger("chancy")) as app:
        await app.migrate()
        await app.declare(chancy.Queue("default", executor=chancy.Chancy.Executor.Async))
        await serve(lambda: app.push(chancy.Job(func="__main__.job")), work)


asyncio.run({"procrastinate": run_procrastinate, "chancy": run_chancy}[sys.argv[1]]())
