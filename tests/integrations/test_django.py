"""The django.tasks backend, compared with Django's ImmediateBackend."""

from __future__ import annotations

import asyncio
import importlib.util
import os
import random
import signal
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from datetime import timedelta
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest

from streammesh import Mesh
from streammesh.errors import PayloadError, ServerFull, StoreUnavailable, TaskDead, Unconfirmed
from streammesh.tasks.queue import Tasks
from tests.releases.release_code import release_python, unpack_release
from tests.support.eventually import eventually, eventually_sync
from tests.support.servers import Server, free_port
from tests.support.serving import Serve
from tests.support.topologies import ask

pytestmark = pytest.mark.full
APP = "tests.integrations.django_shop"


@pytest.fixture
def shop(url: str, namespace: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[SimpleNamespace]:
    """The test application on a new mesh. ``signals`` lists (signal, result ID, status)."""
    import django
    from django.conf import settings

    framework = "django.tasks" if django.VERSION >= (6, 0) else "django_tasks"
    monkeypatch.setenv("SHOP_FRAMEWORK", framework)
    monkeypatch.setenv("SHOP_DATABASE", str(tmp_path / "shop.db"))
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", f"{APP}.settings")
    monkeypatch.setenv("STREAMMESH_REDIS_URL", url)
    monkeypatch.setenv("STREAMMESH_NAMESPACE", namespace)
    django.setup()
    assert settings.INSTALLED_APPS == [APP], "another test has configured Django in this process"
    adapter = import_module("streammesh.integrations.django")
    sent: list[tuple[str, str, str]] = []
    receivers = {
        name: lambda task_result, name=name, **_: sent.append((name, task_result.id, task_result.status))
        for name in ("task_enqueued", "task_started", "task_finished")
    }
    for name, receiver in receivers.items():
        getattr(adapter.signals, name).connect(receiver)
    yield SimpleNamespace(
        tasks=import_module(f"{APP}.tasks"), adapter=adapter, signals=sent, backend=adapter.task_backends["default"]
    )
    for name, receiver in receivers.items():
        getattr(adapter.signals, name).disconnect(receiver)
    adapter._client(None, None).close()
    adapter._client.cache_clear()


async def finished(result: Any) -> Any:
    async def done() -> bool:
        await result.arefresh()
        return bool(result.is_finished)

    await eventually(done, what="the task finishes")
    return result


def observed(result: Any, shop: SimpleNamespace) -> dict[str, Any]:
    times = [result.enqueued_at, result.started_at, result.last_attempted_at, result.finished_at]
    return {
        "status": result.status,
        "value": result.return_value if result.status == "SUCCESSFUL" else None,
        "errors": [error.exception_class for error in result.errors],
        "arguments": (result.args, result.kwargs),
        "attempts": result.attempts,
        "aware": [time.tzinfo is not None for time in times],
        "signals": [(name, status) for name, id, status in shop.signals if id == result.id],
    }


async def test_results_errors_and_signals_match_the_immediate_backend(shop: SimpleNamespace, serve: Serve) -> None:
    tasks = shop.tasks
    calls = [
        (tasks.add, (1,), {"b": 2}),
        (tasks.add, ((1,), (2,)), {}),
        (tasks.add, (), {"unknown": 1}),
        (tasks.add_async, (1, 2), {}),
        (tasks.declared_elsewhere, (), {}),
        (tasks.describe, (), {}),
        (tasks.return_a_set, (), {}),
        *[(tasks.fail, (kind,), {}) for kind in ("builtin", "own", "exit", "group", "reject")],
        *[(tasks.fail, (kind, f"\nexception class: {APP}.never_imported.E\n"), {}) for kind in ("own", "group")],
        (tasks.fail, ("own", "long " * 20_000), {}),
    ]
    results = [await task.using(backend="default").aenqueue(*args, **kwargs) for task, args, kwargs in calls]
    assert {(result.status, result.attempts, result.started_at) for result in results} == {("READY", 0, None)}
    await serve(shop.adapter.create_agent())
    for (task, args, kwargs), result in zip(calls, results, strict=True):
        expected = await task.using(backend="immediate").aenqueue(*args, **kwargs)
        assert observed(await finished(result), shop) == observed(expected, shop), (task.name, args[:1])
    assert "in fail\n" in results[-1].errors[0].traceback


async def test_task_finished_signal_is_sent_only_after_the_last_attempt(shop: SimpleNamespace, serve: Serve) -> None:
    recovers = await shop.tasks.fail_once.using(backend="retrying").aenqueue()
    fails = await shop.tasks.fail.using(backend="retrying").aenqueue("own")
    await serve(shop.adapter.create_agent())
    assert (await finished(recovers)).return_value == 2
    assert (await finished(fails)).errors[0].exception_class is shop.tasks.OutOfStock
    assert fails.started_at < fails.last_attempted_at
    for result in (recovers, fails):
        assert [name[5:] for name, _ in observed(result, shop)["signals"]] == [
            *("enqueued", "started", "started", "finished")
        ]


async def test_payload_cannot_import_or_call_an_unregistered_function(
    shop: SimpleNamespace, mesh: Mesh, serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(shop.adapter.task_backends["default"].options, "UNKNOWN_TASK_TIMEOUT", 0)
    await serve(shop.adapter.create_agent())
    for path in (f"{APP}.never_imported.anything", f"{APP}.never_imported", "os.getpid", f"{APP}.tasks.task", "", None):
        task = await mesh.enqueue("django.default", {"task": path})
        with pytest.raises(TaskDead, match="is not a known task"):
            await task.result(timeout=20)
        with pytest.raises(shop.adapter.TaskResultDoesNotExist, match="IMPORTS"):
            await shop.backend.aget_result(task.id)
    assert f"{APP}.never_imported" not in sys.modules


def test_task_name_in_a_payload_cannot_trigger_the_import_of_a_lazily_loaded_module(
    shop: SimpleNamespace, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    (source := tmp_path / "lazy.py").write_text("raise AssertionError('imported')")
    spec: Any = importlib.util.spec_from_file_location("lazy", source)
    module = importlib.util.module_from_spec(spec)
    importlib.util.LazyLoader(spec.loader).exec_module(module)
    monkeypatch.setitem(sys.modules, "lazy", module)
    with pytest.raises(LookupError, match="is not a known task"):
        shop.adapter._find_task({"task": "lazy.anything"}, "default", "default")


async def test_unknown_result_id_raises_does_not_exist(shop: SimpleNamespace, mesh: Mesh) -> None:
    for id in ("missing", "not an id", (await mesh.enqueue("other")).id):
        with pytest.raises(shop.adapter.TaskResultDoesNotExist):
            await shop.backend.aget_result(id)


@pytest.mark.parametrize("use_tz", [True, False])
async def test_run_after_option_delays_a_task_which_can_still_be_cancelled(
    shop: SimpleNamespace, mesh: Mesh, use_tz: bool
) -> None:
    from django.test import override_settings
    from django.utils import timezone

    with override_settings(USE_TZ=use_tz, TIME_ZONE="Asia/Tokyo"):
        later = timezone.now() + timedelta(hours=1)
        result = await shop.tasks.add.using(run_after=later, priority=7, queue_name="mail").aenqueue(1)
        record = await mesh.task(result.id).record()
        assert (record.state, record.capability) == ("delayed", "django.mail")
        assert float(record.fields["due"]) == pytest.approx(later.timestamp() * 1000, abs=5)
        assert (await shop.tasks.add.aget_result(result.id)).task == result.task
        await mesh.task(result.id).cancel()
        assert (await finished(result)).errors[0].exception_class.__name__ == "TaskCancelled"


async def test_agent_starts_the_highest_priority_task_first_and_serves_only_the_configured_queues(
    shop: SimpleNamespace, serve: Serve
) -> None:
    mail = await shop.tasks.add.using(queue_name="mail").aenqueue(1)
    results = [await shop.tasks.add.using(priority=priority).aenqueue(1) for priority in (-5, 0, 5)]
    await serve(shop.adapter.create_agent(queues=["default"], slots=1))
    for result in results:
        await finished(result)
    assert next(id for name, id, _ in shop.signals if name == "task_started") == results[-1].id
    await mail.arefresh()
    assert mail.status == "READY"


async def test_database_connections_are_closed(shop: SimpleNamespace, serve: Serve) -> None:
    await serve(shop.adapter.create_agent())
    assert (await finished(await shop.tasks.query.aenqueue())).status == "SUCCESSFUL"
    with pytest.raises(sqlite3.ProgrammingError, match="closed database"):
        shop.tasks.connections.pop().cursor()


async def test_bad_settings_are_reported(
    shop: SimpleNamespace, serve: Serve, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    from django.core.exceptions import ImproperlyConfigured

    with pytest.raises(ImproperlyConfigured, match="unknown option 'RETRYS'"):
        shop.adapter.Backend("default", {"OPTIONS": {"RETRYS": 1}})
    with pytest.raises(ImproperlyConfigured, match="QUEUES is empty"):
        shop.adapter.Backend("default", {"QUEUES": []})
    with pytest.raises(ImproperlyConfigured, match=r"queues=\['post'\]"):
        shop.adapter.create_agent(queues=["post"])
    monkeypatch.setattr(shop.adapter.task_backends["default"], "options", {"UNKNOWN_TASK_TIMEOUT": "1h"})
    with pytest.raises(ImproperlyConfigured, match="invalid UNKNOWN_TASK_TIMEOUT '1h'"):
        shop.adapter.create_agent()
    monkeypatch.setattr(shop.adapter.task_backends["default"], "options", {"NAMESPACE": "elsewhere"})
    await serve(shop.adapter.create_agent())
    assert "the agent's NAMESPACE differs from TASKS['default']" in caplog.text


def test_task_of_a_killed_worker_finishes_on_another_worker(shop: SimpleNamespace, tmp_path: Path) -> None:
    result = shop.tasks.kill_first_worker.enqueue(str(tmp_path / "killed"))
    command = [sys.executable, "-m", "streammesh", "agent", "--app", "streammesh.integrations.django:agent"]
    root = Path(__file__).parents[2]
    assert subprocess.run([*command], cwd=root, timeout=60).returncode == -signal.SIGKILL
    with subprocess.Popen(command, cwd=root) as second:
        eventually_sync(lambda: result.refresh() or result.is_finished, 60, "the task finishes")
        second.terminate()
    assert (result.return_value, result.worker_ids[-1]) == (2, "django.2")


@contextmanager
def worker_process(env: dict[str, str]) -> Iterator[subprocess.Popen[bytes]]:
    command = release_python("-m", "streammesh", "agent", "--app", "streammesh.integrations.django:agent")
    with subprocess.Popen(command, env={**os.environ, "PYTHONPATH": str(Path(__file__).parents[2]), **env}) as process:
        try:
            yield process
        finally:
            process.kill()


def finish_signals(shop: SimpleNamespace, result: Any) -> list[str]:
    return [status for name, id, status in shop.signals if (name, id) == ("task_finished", result.id)]


async def test_new_task_waits_for_a_new_worker_during_a_rolling_deployment(shop: SimpleNamespace, serve: Serve) -> None:
    with worker_process({"SHOP_OLD_RELEASE": "1"}):
        results = [await shop.tasks.export.aenqueue() for _ in range(5)]
        assert (await finished(await shop.tasks.add.aenqueue(1))).status == "SUCCESSFUL"
        await results[0].arefresh()
        assert (results[0].is_finished, results[0].errors, results[0].attempts > 0) == (False, [], True)
        await serve(shop.adapter.create_agent())
        results += [await shop.tasks.export.aenqueue() for _ in range(10)]
        for result in results:
            assert (await finished(result)).return_value == "exported"
            assert finish_signals(shop, result) == ["SUCCESSFUL"]


async def test_unknown_task_fails_after_the_timeout_which_a_dead_letter_retry_restarts(
    shop: SimpleNamespace, mesh: Mesh, serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    backend = shop.adapter.task_backends["retrying"]
    monkeypatch.setitem(backend.options, "UNKNOWN_TASK_TIMEOUT", timedelta(milliseconds=100))
    await serve(shop.adapter.create_agent())
    # Time in a backlog does not count.
    task = await mesh.enqueue("django.retrying.default", task="shop.removed", enqueued_at="2020-01-01T00:00:00+00:00")
    # Each round has one refusal, one failure and one retry.
    for attempts in (3, 6):
        if attempts > 3:
            [letter] = [letter async for letter in mesh.dead.letters()]
            await mesh.dead.replay(letter)
        with pytest.raises(TaskDead, match="is not a known task"):
            await task.result(timeout=30)
        assert (await task.record()).attempt == attempts
    monkeypatch.setitem(shop.adapter._declared, "shop.removed", shop.tasks.export)
    assert (await backend.aget_result(task.id)).errors[0].exception_class is LookupError


@pytest.mark.costly
async def test_task_enqueued_by_release_0_3_runs(shop: SimpleNamespace, serve: Serve, tmp_path: Path) -> None:
    released = unpack_release("a1d1212c", tmp_path / "release")
    code = (
        f"import django; django.setup(); from {APP}.tasks import add; print(add.using(queue_name='mail').enqueue(1).id)"
    )
    id = subprocess.check_output(release_python("-c", code), env=released, text=True, timeout=60).strip()
    await serve(shop.adapter.create_agent(queues=["mail"]))
    assert (await finished(await shop.backend.aget_result(id))).return_value["sum"] == 1


async def test_task_finished_reports_the_stored_outcome(shop: SimpleNamespace, serve: Serve) -> None:
    await serve(shop.adapter.create_agent())
    for kind in ("nan", "integer", "surrogate", "nested"):
        result = await finished(await shop.tasks.return_unstorable.using(backend="retrying").aenqueue(kind))
        assert (result.status, result.attempts, finish_signals(shop, result)) == ("FAILED", 1, ["FAILED"]), kind
        assert result.errors[0].exception_class is PayloadError
    result = await finished(await shop.tasks.retry_in_a_group.aenqueue())
    assert finish_signals(shop, result) == [result.status] == ["SUCCESSFUL"]


@pytest.mark.parametrize(("cause", "status"), [("cancel", "FAILED"), ("shutdown", "SUCCESSFUL")])
async def test_task_finished_does_not_report_a_discarded_return_value(
    shop: SimpleNamespace, mesh: Mesh, serve: Serve, cause: str, status: str
) -> None:
    agent, exited = shop.adapter.create_agent(grace=0), []

    @agent.around_thread
    def note_exit(work: Any) -> Iterator[None]:
        yield
        exited.append(work.id)

    await serve(agent)
    result = await shop.tasks.wait_at_gate.aenqueue()
    await eventually(lambda: ("task_started", result.id, "RUNNING") in shop.signals)
    await mesh.task(result.id).cancel() if cause == "cancel" else agent.stop()

    async def stopped() -> bool:
        return (await mesh.task(result.id).record()).state != "running"

    await eventually(stopped)
    shop.tasks.gate.release()
    await eventually(lambda: exited)
    if cause == "shutdown":
        shop.tasks.gate.release()
        await serve(shop.adapter.create_agent())
    assert [(await finished(result)).status] == finish_signals(shop, result) == [status]


async def test_default_concurrency_does_not_lock_sqlite(
    shop: SimpleNamespace, serve: Serve, caplog: pytest.LogCaptureFixture
) -> None:
    results = [await shop.tasks.read_then_write.aenqueue() for _ in range(20)]
    await serve(shop.adapter.create_agent())
    assert {(await finished(result)).status for result in results} == {"SUCCESSFUL"}
    assert "DATABASES" not in caplog.text


@pytest.mark.parametrize(
    ("engine", "settings", "slots", "warning"),
    [
        ("sqlite3", {}, 1, "database is locked"),
        ("sqlite3", {"OPTIONS": {"transaction_mode": "IMMEDIATE"}}, 1, ""),
        ("postgresql", {"OPTIONS": {"pool": True}}, 4, "pool of 4 connections for 12"),
        ("postgresql", {"OPTIONS": {"pool": {"max_size": 20}}}, 8, ""),
        ("postgresql", {"CONN_MAX_AGE": None}, 8, "CONN_HEALTH_CHECKS"),
        ("postgresql", {"CONN_MAX_AGE": 600, "CONN_HEALTH_CHECKS": True}, 8, ""),
    ],
)
async def test_database_settings_choose_the_slots_and_the_warnings(
    shop: SimpleNamespace,
    serve: Serve,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    engine: str,
    settings: dict[str, Any],
    slots: int,
    warning: str,
) -> None:
    databases = shop.adapter.connections.settings
    monkeypatch.setitem(
        databases, "default", {**databases["default"], "ENGINE": f"django.db.backends.{engine}", **settings}
    )
    assert shop.adapter.create_agent().slots == slots
    await serve(shop.adapter.create_agent(slots=12))
    assert [warning in line for line in caplog.messages if "DATABASES" in line] == [True] * bool(warning)


@pytest.fixture
def atomic(shop, tmp_path, monkeypatch):
    """Django's ``atomic``, with the additional databases "one" and "two"."""
    from django.db import connections, transaction

    for alias in ("one", "two"):
        database = {**connections.settings["default"], "NAME": str(tmp_path / alias)}
        monkeypatch.setitem(connections.settings, alias, database)
    yield transaction.atomic
    for alias in ("one", "two"):
        connections[alias].close()
        del connections[alias]


def backend_with(shop, **options):
    return shop.adapter.Backend("default", {"OPTIONS": options})


@pytest.mark.parametrize("options", [{}, {"ENQUEUE_ON_COMMIT": True}])
def test_task_is_sent_exactly_if_all_blocks_around_it_have_committed(shop, atomic, options):
    backend, chance, enqueued = backend_with(shop, **options), random.Random(1), []

    def block(depth):
        """Return the IDs of the tasks that no rollback has hit."""
        kept = []
        with suppress(LookupError), atomic(chance.choice(["one", "two"])):
            for _ in range(2):
                if depth and chance.random() < 0.6:
                    kept += block(depth - 1)
                    continue
                enqueued.append(id := backend.enqueue(shop.tasks.add, (1, 2), {}).id)
                assert (backend.get_result(id).status, backend.get_result(id).args) == ("READY", [1, 2])
                kept.append(id)
            assert not {record.id for record in backend._mesh.tasks()} & {*kept}
            if chance.random() < 0.3:
                kept = []
                raise LookupError
        return kept

    committed = [id for _ in range(12) for id in block(2)]
    assert 5 < len(committed) < len(enqueued) - 5
    assert {record.id for record in backend._mesh.tasks()} == {*committed}
    assert [id for _, id, _ in shop.signals] == committed
    for id in {*enqueued} - {*committed}:
        with pytest.raises(shop.adapter.TaskResultDoesNotExist):
            backend.get_result(id)


@pytest.mark.parametrize("options", [{}, {"ENQUEUE_ON_COMMIT": True}])
def test_transaction_of_a_test_case_holds_no_task(shop, atomic, options):
    from django.test import TestCase

    backend = backend_with(shop, **options)
    case = type("Case", (TestCase,), {"databases": {"one"}})
    blocks = case._enter_atomics()
    try:
        with atomic("one"):
            id = backend.enqueue(shop.tasks.add, (1, 2), {}).id
        assert backend._mesh.task(id).record().state == "queued"
    finally:
        case._rollback_atomics(blocks)


def test_invalid_argument_fails_before_the_commit_and_an_outage_after_it(shop, atomic):
    backend = backend_with(shop, ENQUEUE_ON_COMMIT=True, PATIENCE=0, URL=f"redis://127.0.0.1:{free_port()}")
    assert backend._mesh._async.store.patience == 0
    with atomic("one"), pytest.raises(PayloadError):
        backend.enqueue(shop.tasks.add, (2**100, 2), {})
    with pytest.raises(StoreUnavailable, match=r"has committed, but .*tasks\.add"), atomic("one"):
        backend.enqueue(shop.tasks.add, (1, 2), {})
    assert shop.signals == []


def sent(backend):
    return {record.id for record in backend._mesh.tasks()}


def test_option_false_sends_a_task_before_the_commit(shop, atomic):
    backend = backend_with(shop, ENQUEUE_ON_COMMIT=False)
    with atomic("one"):
        assert {backend.enqueue(shop.tasks.add, (1, 2), {}).id} == sent(backend)


@pytest.mark.parametrize("error", [StoreUnavailable, ServerFull])
def test_redis_that_takes_no_work_rolls_the_transaction_back(shop, atomic, tmp_path, request, error):
    (server := Server("valkey", tmp_path)).start()
    request.addfinalizer(server.kill)
    backend, committed = backend_with(shop, PATIENCE=0, URL=server.url), []
    request.addfinalizer(backend._mesh.open().close)
    ask(server, "CONFIG", "SET", "maxmemory", 1) if error is ServerFull else server.kill()

    @atomic("one")
    def view():
        shop.adapter.connections["one"].on_commit(lambda: committed.append(True))
        backend.enqueue(shop.tasks.add, (1, 2), {})

    with pytest.raises(error) as caught:
        view()
    assert (committed, getattr(caught.value, "__notes__", [])) == ([], [])


def test_redis_is_checked_once_in_each_transaction(shop, atomic, monkeypatch):
    backend, checks = backend_with(shop), AsyncMock()
    monkeypatch.setattr(Tasks, "check_accepting", checks)
    backend.enqueue(shop.tasks.add, (1, 2), {})
    for _ in range(2):
        with atomic("one"):
            shop.adapter.connections["one"].on_commit(lambda: None)
            for _ in range(3):
                backend.enqueue(shop.tasks.add, (1, 2), {})
    assert (checks.await_count, len(sent(backend))) == (2, 7)


def test_missing_replica_rolls_the_transaction_back_or_skips_no_task(shop, atomic, tmp_path, request, monkeypatch):
    (server := Server("valkey", tmp_path)).start()
    request.addfinalizer(server.kill)
    backend = backend_with(shop, URL=f"{server.url}?durability=replica")
    request.addfinalizer(backend._mesh.open().close)
    with atomic("one"), pytest.raises(Unconfirmed):
        backend.enqueue(shop.tasks.add, (1, 2), {})
    assert sent(backend) == set()

    # The replica goes missing between the check and the commit.
    monkeypatch.setattr(Tasks, "check_accepting", lambda self: asyncio.sleep(0))
    with atomic("one"):
        ids = {backend.enqueue(shop.tasks.add, (1, 2), {}).id for _ in range(2)}
    assert sent(backend) == ids


def test_receiver_that_raises_skips_no_task(shop, atomic, request):
    def receiver(**_):
        raise LookupError

    shop.adapter.signals.task_enqueued.connect(receiver)
    request.addfinalizer(lambda: shop.adapter.signals.task_enqueued.disconnect(receiver))
    backend = backend_with(shop)
    with atomic("one"):
        ids = {backend.enqueue(shop.tasks.add, (1, 2), {}).id for _ in range(2)}
    assert sent(backend) == ids


def test_commit_hook_that_raises_skips_no_task(shop, atomic):
    backend, ids = backend_with(shop), []

    @atomic("one")
    def view():
        for _ in range(3):
            shop.adapter.connections["one"].on_commit(lambda: 1 / 0)
            ids.append(backend.enqueue(shop.tasks.add, (1, 2), {}).id)

    with pytest.raises(ZeroDivisionError):
        view()
    assert [id for _, id, _ in shop.signals] == ids
    assert sent(backend) == {*ids}


@pytest.mark.parametrize(
    ("options", "read_at", "other_thread", "early"),
    [
        ({}, [1, 1.25, 1.5], False, True),
        ({}, [1, 1.1, 1.2, 1.3], False, False),
        ({}, [1, 60], False, False),
        ({}, [1, 2, 3], True, False),
        ({"ENQUEUE_ON_COMMIT": True}, [1, 2, 3], False, False),
    ],
)
def test_task_is_sent_early_only_if_its_own_transaction_polls_it(
    shop, atomic, monkeypatch, options, read_at, other_thread, early
):
    backend = backend_with(shop, **options)
    with atomic("one"), ThreadPoolExecutor() as threads:
        polled, other = (backend.enqueue(shop.tasks.add, (1, 2), {}).id for _ in range(2))
        for now in read_at:
            monkeypatch.setattr(shop.adapter.on_commit, "time", SimpleNamespace(monotonic=lambda now=now: now))
            threads.submit(backend.get_result, polled).result() if other_thread else backend.get_result(polled)
        assert sent(backend) == ({polled} if early else set())
    assert [id for _, id, _ in shop.signals] == [polled, other]


def test_task_is_sent_immediately_with_autocommit_off(shop, atomic):
    backend, connection = backend_with(shop), shop.adapter.connections["one"]
    connection.set_autocommit(False)
    with atomic("one"):
        id = backend.enqueue(shop.tasks.add, (1, 2), {}).id
    connection.commit()
    assert sent(backend) == {id}


@pytest.mark.parametrize("option", ["ENQUEUE_ON_COMMIT", "PATIENCE"])
def test_string_from_the_environment_is_rejected_as_an_option(shop, option):
    with pytest.raises(shop.adapter.ImproperlyConfigured, match=f"invalid {option} '0'"):
        backend_with(shop, **{option: "0"})
