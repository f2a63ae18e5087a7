"""The output of an application: a line of JSON for each operation, with its name and its error or null."""

import asyncio
import contextlib
import json
import logging
import os
import time

PAUSE = 0.4


def emit(operation, error=None):
    # A single write keeps the lines of threads apart.
    os.write(1, json.dumps([operation, error]).encode() + b"\n")


def describe(error):
    """Returns "kind: text". The kind is the SQLSTATE if there is one."""
    code = getattr(error, "sqlstate", None) or getattr(error.__cause__, "sqlstate", None)
    return f"{code or type(error).__name__}: {error}"


@contextlib.contextmanager
def reported(operation):
    try:
        yield
    except Exception as error:
        emit(operation, describe(error))
    else:
        emit(operation)


def repeat(operation, pause=PAUSE):
    while True:
        with reported(operation.__name__):
            operation()
        time.sleep(pause)


async def repeat_async(operation):
    while True:
        with reported(operation.__name__):
            await operation()
        await asyncio.sleep(PAUSE)


class LogHandler(logging.Handler):
    """Reports the errors that a library handles itself."""

    def emit(self, record):
        emit("log", describe(record.exc_info[1]) if record.exc_info else f"{record.name}: {record.getMessage()}")
