"""With the DATABASE option, Django's ``enqueue()`` is part of the current transaction."""

from importlib import import_module

import pytest
from asgiref.local import Local

from streammesh import Mesh
from streammesh.errors import ConfigError
from streammesh.sql import Database
from streammesh.testing import run_until_idle

BACKEND = "streammesh.integrations.django.Backend"
pytestmark = pytest.mark.parametrize("kind", ["django", "django-pool", "django-sqlite"])


@pytest.fixture
def adapter(sql, mesh, monkeypatch):
    """The adapter module, with a default backend that uses the outbox."""
    adapter = import_module("streammesh.integrations.django")
    options = {"DATABASE": sql.source.alias, "URL": mesh.url, "NAMESPACE": mesh.namespace, "RETRIES": 1}
    backends = adapter.task_backends
    monkeypatch.setitem(backends.settings, "default", {**backends.settings["default"], "OPTIONS": options})
    # Django caches its backends for each thread and context.
    monkeypatch.setattr(backends, "_connections", Local())
    yield adapter
    adapter._client(mesh.url, mesh.namespace).close()
    adapter._client.cache_clear()


async def test_a_task_is_ready_in_the_outbox_and_runs_only_if_the_transaction_commits(sql, adapter, mesh):
    add, results = import_module("tests.integrations.django_shop.tasks").add, []

    async def view(tx):
        results.append(add.using(priority=5).enqueue(1, b=2))
        if len(results) == 2:
            raise LookupError

    await sql.commit(view)
    with pytest.raises(LookupError):
        await sql.commit(view)
    committed, rolled_back = results
    waiting = await sql.call(add.get_result, committed.id)
    assert (waiting.status, waiting.args, waiting.kwargs, waiting.task.priority) == ("READY", [1], {"b": 2}, 5)
    assert adapter._client.cache_info().currsize == 0, "the web process has contacted Redis"

    sql.query("UPDATE streammesh_outbox SET error = 'the cause'")
    stuck = await sql.call(add.get_result, committed.id)
    assert (stuck.status, stuck.errors[0].traceback) == ("FAILED", "the cause")
    sql.query("UPDATE streammesh_outbox SET error = NULL")

    assert (await run_until_idle(mesh, adapter.create_agent())).succeeded == 1
    await sql.call(committed.refresh)
    assert committed.return_value["sum"] == 3
    for id in (rolled_back.id, "not an id"):
        with pytest.raises(adapter.TaskResultDoesNotExist):
            await sql.call(add.get_result, id)


async def test_a_retried_django_task_commits_its_write_and_its_follow_up_once(sql, adapter, mesh, monkeypatch):
    tasks = import_module("tests.integrations.django_shop.tasks")

    @sql.transaction
    async def credit(tx) -> None:
        await sql.execute(tx, "INSERT INTO ledger VALUES ('credit', 1)")
        tasks.add.enqueue(1)

    monkeypatch.setattr(tasks, "callbacks", [credit])
    await sql.call(tasks.call_back_then_fail_once.enqueue)
    report = await run_until_idle(mesh, adapter.create_agent())
    assert (report.attempts, report.succeeded, sql.ledger()) == (3, 2, [("credit", 1)])


async def test_the_options_of_the_backend_reach_its_database(sql, kind, adapter, mesh):
    if "sqlite" in kind:
        pytest.skip("not applicable: SQLite has no schemas")
    sql.query("CREATE SCHEMA jobs")
    Database(sql.url, schema="jobs").create_tables()
    adapter.task_backends.settings["default"]["OPTIONS"] |= {"SCHEMA": "jobs", "KEEP_SENT": 7 * 86400}
    await sql.call(import_module("tests.integrations.django_shop.tasks").add.enqueue, 1)
    assert (sql.waiting(), sql.query("SELECT count(*) FROM jobs.streammesh_outbox")) == (0, [(1,)])
    assert (await run_until_idle(mesh, adapter.create_agent())).succeeded == 1
    assert adapter.task_backends["default"]._database._keep_sent == 7 * 86400
    with pytest.raises(adapter.ImproperlyConfigured, match="check DATABASE and KEEP_SENT"):
        adapter.Backend("default", {"OPTIONS": {"DATABASE": sql.source.alias, "KEEP_SENT": -1}})


async def test_settings_that_would_send_rows_to_the_wrong_mesh_are_rejected(sql, adapter, mesh, monkeypatch):
    with pytest.raises(adapter.ImproperlyConfigured, match="alias from settings"):
        adapter.Backend("default", {"OPTIONS": {"DATABASE": "missing"}})
    async with Mesh.connect(mesh.url, namespace="other") as other:
        with pytest.raises(ConfigError, match="wrong mesh"):
            await adapter.create_agent().serve(other)
    second = {"BACKEND": BACKEND, "OPTIONS": {"DATABASE": sql.source.alias, "URL": mesh.url, "NAMESPACE": "other"}}
    monkeypatch.setitem(adapter.task_backends.settings, "second", second)
    with pytest.raises(adapter.ImproperlyConfigured, match="same NAMESPACE"):
        adapter.create_agent()


async def test_an_agent_relays_only_to_the_redis_in_the_url_of_the_backend(sql, adapter, mesh):
    await sql.call(import_module("tests.integrations.django_shop.tasks").add.enqueue, 1)
    async with Mesh.connect("memory://elsewhere", namespace=mesh.namespace) as elsewhere:
        with pytest.raises(ConfigError, match="wrong Redis; pass --url"):
            await adapter.create_agent().serve(elsewhere, burst=True)
    assert sql.waiting() == 1
    options = adapter.task_backends["default"].options
    options["URL"] = options["URL"].replace("://", "://web:secret@").removesuffix("/0") + "?socket_timeout=5"
    assert (await run_until_idle(mesh, adapter.create_agent())).succeeded == 1
