"""The tasks of the test application."""

import asyncio
import os
import signal
import threading
import time
from importlib import import_module
from pathlib import Path

from django.db import connection, transaction

from streammesh import Reject, Retry

task = import_module(os.environ["SHOP_FRAMEWORK"]).task
connections = []
callbacks = []
gate = threading.Semaphore(0)


class OutOfStock(Exception):
    pass


@task
def add(a, b=0):
    return {"sum": a + b, "terms": (a, b)}


@task
async def add_async(a, b):
    await asyncio.sleep(0)
    return a + b


@task(backend="immediate")
def declared_elsewhere():
    return "found"


@task
def fail(kind, message="no more"):
    raise {
        "builtin": ValueError(message),
        "own": OutOfStock(message),
        "exit": SystemExit(3),
        "group": ExceptionGroup("several", [OutOfStock(message)]),
        "reject": Reject(message),
    }[kind]


@task
def return_a_set():
    return {1}


@task(takes_context=True)
def describe(context):
    return [context.attempt, context.task_result.status, context.task_result.task.name]


@task(takes_context=True)
def fail_once(context):
    if context.attempt == 1:
        raise OutOfStock("not yet")
    return context.attempt


@task
def query():
    connection.ensure_connection()
    connections.append(connection.connection)


@task(takes_context=True)
def kill_first_worker(context, marker):
    if not Path(marker).exists():
        Path(marker).touch()
        os.kill(os.getpid(), signal.SIGKILL)
    return context.attempt


@task
def return_unstorable(kind):
    nested = []
    for _ in range(100):
        nested = [nested]
    return {"nan": {"mean": float("nan")}, "integer": 2**127, "surrogate": "\ud800", "nested": nested}[kind]


@task(takes_context=True)
def retry_in_a_group(context):
    if context.attempt == 1:
        raise ExceptionGroup("task group", [Retry(after=0)])


@task
def wait_at_gate():
    return gate.acquire(timeout=30)


@task
def read_then_write():
    with transaction.atomic(), connection.cursor() as cursor:
        version = cursor.execute("pragma user_version").fetchone()[0]
        time.sleep(0.01)
        cursor.execute(f"pragma user_version = {version + 1}")


if not os.environ.get("SHOP_OLD_RELEASE"):

    @task
    def export():
        return "exported"


@task(takes_context=True)
def call_back_then_fail_once(context):
    for callback in callbacks:
        callback()
    if context.attempt == 1:
        raise OutOfStock
