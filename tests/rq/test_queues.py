"""`streammesh rq`: showing RQ and mesh queues together, moving jobs, and importing cron files as schedules."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import zlib
from collections.abc import Iterator
from datetime import timedelta
from decimal import Decimal
from http import HTTPStatus
from pathlib import Path
from unittest.mock import Mock

import pytest
import tenacity
from redis import Redis
from rq import Callback, Queue, Repeat, Retry

from streammesh import Agent
from streammesh.rq.queues import LEAVING, WaitingJob, take
from tests.cli.conftest import ROOT, Cli
from tests.rq import reports
from tests.support.eventually import eventually_sync


@pytest.fixture
def cli(url: str, namespace: str) -> Cli:
    return Cli(url, namespace)


@pytest.fixture
def client(url: str) -> Iterator[Redis]:
    with Redis.from_url(url) as client:
        yield client


@pytest.fixture
def queue(client: Redis, namespace: str) -> Queue:
    return Queue(namespace, connection=client, serializer="json")


def ids_in(client: Redis, queue: Queue) -> list[str]:
    return [bytes(id).decode() for id in client.lrange(queue.key, 0, -1)]  # type: ignore[arg-type]


def test_info_shows_rq_and_mesh_queues(cli: Cli, queue: Queue) -> None:
    queue.enqueue("tests.rq.reports.build", title="a")
    cli.ok("enqueue", "summarize", "text=hi")
    said = cli.ok("rq", "info", "--json").json
    mine = next(one for one in said["rq"] if one["queue"] == queue.name)
    assert (mine["waiting"], mine["started"], mine["workers"]) == (1, 0, 0)
    assert [(one["capability"], one["waiting"]) for one in said["mesh"]] == [("summarize", 1)]
    assert "RQ QUEUE" in cli.ok("rq", "info").out


def test_job_that_the_mesh_rejects_stays_in_its_rq_queue(cli: Cli, queue: Queue, client: Redis) -> None:
    build = "tests.rq.reports.build"
    parent, known = queue.enqueue(build, title="parent"), queue.enqueue(build, title="known")
    queue.enqueue(build, title="child", depends_on=parent)
    bad, good = queue.enqueue(build, title=2**70), queue.enqueue(build, title="good")
    method = queue.enqueue_call("upper")
    client.hset(method.key, "data", zlib.compress(json.dumps(["upper", "a text", [], {}]).encode()))
    cli.ok("enqueue", "another", "--id", known.id)
    done = cli("rq", "drain", queue.name, "--json")
    assert (done.code, [one["job"] for one in done.objects if one["moved"]]) == (1, [good.id])
    assert queue.job_ids == [parent.id, known.id, bad.id, method.id]
    assert "is a method of an object" in {one["job"]: one["problem"] for one in done.objects}[method.id]
    assert not client.exists(LEAVING + queue.name)


def test_drain_moves_jobs_in_order_and_leaves_unreadable_jobs(cli: Cli, queue: Queue, client: Redis) -> None:
    ids = [queue.enqueue("tests.rq.reports.build", title=str(n)).id for n in range(3)]
    named = queue.enqueue("tests.rq.reports.build", "by place", 4).id
    opaque = queue.enqueue("nowhere.at_all", "by place").id
    pickled = Queue(queue.name, connection=client).enqueue(reports.build, "x").id
    before = client.lrange(queue.key, 0, -1)

    dry = cli("rq", "drain", queue.name, "--dry-run", "--json")
    assert (dry.code, [one["moved"] for one in dry.objects]) == (1, [False] * 6)
    assert client.lrange(queue.key, 0, -1) == before

    done = cli("rq", "drain", queue.name, "--map", "tests.rq.reports.build=build", "--json")
    assert done.code == 1
    assert [(one["job"], one["moved"]) for one in done.objects] == [
        *((id, True) for id in ids),
        (named, True),
        (opaque, False),
        (pickled, False),
    ]
    problems = {one["job"]: one["problem"] for one in done.objects if one["problem"]}
    assert "positional" in problems[opaque]
    assert "--trust-pickle" in problems[pickled]
    assert cli.ok("task", "show", named, "--json").json["payload"] == {"title": "by place", "pages": 4}
    assert ids_in(client, queue) == [opaque, pickled]
    assert not client.exists(*(f"rq:job:{id}" for id in ids))

    cli("rq", "drain", queue.name, "--trust-pickle", "--map", "tests.rq.reports.build=build")
    assert cli.ok("task", "show", pickled, "--json").json["payload"] == {"title": "x"}


def test_job_is_moved_exactly_once_if_rq_drain_crashes_while_moving_it(cli: Cli, queue: Queue, client: Redis) -> None:
    first, second = (queue.enqueue("tests.rq.reports.build", title=title).id for title in ("a", "b"))

    def dies(found: WaitingJob) -> None:
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        list(take(client, queue.name, dies))
    # No worker of RQ can have it meanwhile.
    assert ids_in(client, queue) == [second]
    assert client.lrange(LEAVING + queue.name, 0, -1) == [first.encode()]
    assert [one["job"] for one in cli.ok("rq", "drain", queue.name, "--json").objects] == [first, second]
    assert cli.state(first) == cli.state(second) == "queued"
    assert not client.exists(LEAVING + queue.name, queue.key)


def test_cron_files_become_schedules(cli: Cli) -> None:
    file = str(ROOT / "tests" / "rq" / "cron_config.py")
    shown = cli("rq", "import-cron", file, "--json")
    assert shown.code == 1
    assert [(one["schedule"], one["cron"], one["every"], one["written"]) for one in shown.objects] == [
        ("tests.rq.reports.build", "0 7 * * 1", None, False),
        ("tests.rq.reports.note", None, 60, False),
        ("builtins.print", None, 60, False),
    ]
    assert shown.objects[1]["input"] == {"path": "/tmp/x", "word": "hi"}
    assert "positional" in shown.objects[2]["problem"]
    assert cli.ok("schedule", "ls", "--json").objects == []
    cli("rq", "import-cron", file, "--write", "--tz", "Europe/Berlin")
    listed = {one["name"] for one in cli.ok("schedule", "ls", "--json").objects}
    assert listed == {"tests.rq.reports.build", "tests.rq.reports.note"}
    assert "there is no file" in cli("rq", "import-cron", "nowhere.py").err


@pytest.mark.full
def test_bridge_command_serves_rq_functions_as_capabilities(cli: Cli, url: str, namespace: str, tmp_path: Path) -> None:
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    worker = subprocess.Popen(
        [sys.executable, "-m", "rq.cli", "worker", "-S", "json", "--quiet", "--url", url, namespace],
        cwd=ROOT,
        env=environment,
        stdout=subprocess.DEVNULL,
    )
    bridge = subprocess.Popen(
        [
            sys.executable,
            "-m",
            "streammesh",
            "-u",
            url,
            "-N",
            namespace,
            "-q",
            "rq",
            "bridge",
            f"tests.rq.reports.build@{namespace}=build",
        ],
        cwd=tmp_path,
        env=environment,
    )
    try:
        eventually_sync(lambda: "rq-bridge" in cli("agents", "ls").out, timeout=30)
        assert cli.ok("call", "build", "title=Q3", "pages:=2").json["title"] == "Q3"
    finally:
        bridge.terminate()
        assert bridge.wait(30) == 143
        worker.kill()
        worker.wait()


def test_invalid_function_name_exits_with_a_hint(cli: Cli) -> None:
    said = cli("rq", "bridge", "build")
    assert said.code != 0
    assert "dotted name such as reports.build" in said.err


def test_job_that_would_change_stays_in_its_place_with_the_reason(cli, queue, client):
    queue, callback = Queue(queue.name, connection=client), Callback("builtins.print")
    features = dict.fromkeys(("on_success", "on_failure", "on_stopped"), callback)
    features |= {"repeat": Repeat(times=2), "meta": {"tenant": 7}, "ttl": 600}
    reasons = {queue.enqueue(reports.untyped, 1, **{name: value}).id: name for name, value in features.items()}
    plain = queue.enqueue(reports.untyped, {"b": [1.0, None], "a": True}, extra=1)
    for value in (Decimal(2), {1: "a"}, [(1, 2)], {"status": HTTPStatus.OK}):
        reasons[queue.enqueue(reports.untyped, value=value).id] = "'value'"
    reasons[queue.enqueue(reports.typed, "1.5", {}).id] = "'price' (str) would change"
    reasons[queue.enqueue("tests.rq.reports.heavy", n=1).id] = "not a callable"
    typed = queue.enqueue(reports.typed, Decimal("1.5"), {1: (2, 3)})

    done = cli("rq", "drain", queue.name, "--trust-pickle", "--json")
    assert (done.code, [one["job"] for one in done.objects if one["moved"]]) == (1, [plain.id, typed.id])
    assert queue.job_ids == [*reasons]
    assert [one for one in done.objects if not one["moved"] and reasons[one["job"]] not in one["problem"]] == []


def test_drain_prints_options_that_a_capability_accepts(cli, queue):
    queue.enqueue(reports.build, "a", job_timeout="1m", retry=Retry(3))
    queue.enqueue(reports.build, "b", job_timeout=-1, retry=Retry(2, [10, 30]))
    listed = cli.ok("rq", "drain", queue.name, "--dry-run", "--json").objects
    first, second = (eval(f"dict({one['options']})", dict(vars(tenacity))) for one in listed)  # noqa: S307
    assert first == {"timeout": 60, "isolation": "process", "retries": 3}
    assert ([*second], second["retry"].stop.max_attempt_number) == (["retry"], 3)
    Agent("office").capability("build", **second)(lambda: None)
    assert "declare tests.rq.reports.build with timeout=60" in cli.ok("rq", "drain", queue.name).err


def test_drain_counts_scheduled_and_deferred_jobs(cli, queue):
    later = queue.enqueue_in(timedelta(days=3), reports.build, "a")
    child = queue.enqueue(reports.build, "b", depends_on=later)
    done = cli("rq", "drain", queue.name)
    assert done.code == 1
    assert all(text in done.err for text in ("1 scheduled job", "1 deferred job", "0 moved, 2 stayed"))
    assert [one["job"] for one in cli("rq", "drain", queue.name, "--json").objects] == [later.id, child.id]


@pytest.mark.parametrize("has_task", [True, False])
def test_interrupted_move_that_cannot_be_repeated_ends_in_exactly_one_system(cli, queue, client, has_task):
    job = Queue(queue.name, connection=client).enqueue(reports.build, "pickled")
    client.lmove(queue.key, LEAVING + queue.name)
    if has_task:
        cli.ok("enqueue", "build", "--id", job.id)
    (report,) = cli("rq", "drain", queue.name, "--json").objects
    assert report["moved"] is has_task
    assert has_task or "may have run it" in report["problem"]
    assert (queue.job_ids, client.llen(LEAVING + queue.name)) == ([] if has_task else [job.id], 0)


def test_job_that_a_worker_takes_during_the_drain_is_not_moved(queue, client):
    first, _ = (queue.enqueue(reports.build, title).id for title in "ab")
    assert [job.id for job, _ in take(client, queue.name, lambda _: client.lpop(queue.key))] == [first]


@pytest.mark.costly
@pytest.mark.full
def test_django_project_is_set_up_and_a_failed_import_leaves_the_job(url, namespace, queue, tmp_path):
    modules = {
        "settings": "INSTALLED_APPS = ['django.contrib.contenttypes', 'django.contrib.auth']",
        "jobs": "from django.contrib.auth.models import User\ndef welcome(user): pass",
        "beat": "import jobs, rq.cron\nrq.cron.register(jobs.welcome, 'default', args=(1,), interval=60)",
        "broken": "raise KeyError('API_URL')",
        "killed": "import os\nos.kill(os.getpid(), 9)",
    }
    for name, text in modules.items():
        (tmp_path / f"{name}.py").write_text(text)

    def rq(*args):
        command = [sys.executable, "-u", "-m", "streammesh", "-u", url, "-N", namespace, "rq", *args]
        env = {**os.environ, "DJANGO_SETTINGS_MODULE": "settings"}
        return subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, timeout=60)

    broken, _, killed = (queue.enqueue(f"{name}.welcome", 1).id for name in ("broken", "jobs", "killed"))
    done = rq("drain", queue.name)
    assert (done.returncode, queue.job_ids) == (-9, [broken, killed])
    assert "cannot be imported: KeyError: 'API_URL'" in done.stdout
    assert json.loads(rq("import-cron", "beat.py", "--write", "--json").stdout)["written"]


def test_job_that_reuses_the_id_of_a_moved_job_stays(cli, queue):
    for code in (0, 1):
        queue.enqueue(reports.build, "a", job_id=queue.name)
        assert [cli("rq", "drain", queue.name, *more).code for more in (["--dry-run"], [])] == [code, code]
    assert queue.job_ids == [queue.name]


def test_rejected_jobs_return_to_their_places(cli, queue):
    ids = [queue.enqueue(function, "a").id for function in (reports.build, "nowhere.at_all") * 2]
    assert cli("rq", "drain", queue.name, "--map", "tests.rq.reports.build=Not a name").code == 1
    assert queue.job_ids == ids


def test_error_without_a_message_does_not_pass_for_no_problem(queue, client, monkeypatch):
    monkeypatch.setattr("streammesh.rq.job_conversion._named", Mock(side_effect=AssertionError))
    job = queue.enqueue(reports.build, "a")
    ((found, moved),) = take(client, queue.name, lambda _: None)
    assert (found.problem, moved, queue.job_ids) == ("AssertionError", False, [job.id])


def test_job_that_becomes_due_during_the_drain_is_counted(cli, queue, monkeypatch):
    def take_and_add(*args, **options):
        yield from take(*args, **options)
        queue.enqueue(reports.build, "due")

    monkeypatch.setattr("streammesh.rq.queues.take", take_and_add)
    done = cli("rq", "drain", queue.name)
    assert (done.code, done.err.splitlines()[-1]) == (1, "0 moved, 1 stayed")
