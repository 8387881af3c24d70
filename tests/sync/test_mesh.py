"""The sync client has the same methods, results and errors as the async client, and works from any thread."""

from __future__ import annotations

import asyncio
import copy
import inspect
import re
import subprocess
import sys
import threading
import typing
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from queue import Empty, SimpleQueue
from unittest.mock import AsyncMock, Mock

import pytest

from streammesh import Agent, Bid, CallForBids, Message, Reject, Run, TaskContext, TaskState, errors, sync
from streammesh import Auction as AsyncAuction
from streammesh import Mesh as AsyncMesh
from streammesh import RunHandle as AsyncRunHandle
from streammesh import Schedule as AsyncSchedule
from streammesh import Task as AsyncTask
from streammesh.registry.agent_info import AgentInfo
from streammesh.runs.inbox import Inbox
from streammesh.sync import handles
from streammesh.tasks.dead_letters import DeadLetters
from tests.support.closed_port import CLOSED
from tests.support.eventually import eventually_sync

#: The names that only the sync client has: the way to the rooms that it does not mirror.
EXTRA = {"wait"}


def _public(owner: type) -> dict[str, inspect.Signature]:
    found = {}
    members = {name: member for one in reversed(owner.__mro__) for name, member in vars(one).items()}
    for name, member in members.items():
        function = member.__func__ if isinstance(member, classmethod) else member
        if not name.startswith("_") and inspect.isfunction(function):
            found[name] = inspect.signature(function)
    return found


@pytest.mark.parametrize(
    ("mirror", "original"),
    [
        (sync.Mesh, AsyncMesh),
        (sync.Task, AsyncTask),
        (sync.RunHandle, AsyncRunHandle),
        (sync.Schedule, AsyncSchedule),
        (handles.Auction, AsyncAuction),
        (sync.DeadLetters, DeadLetters),
        (sync.Inbox, Inbox),
    ],
)
def test_sync_methods_match_the_async_client_signatures(mirror: type, original: type) -> None:
    mine, theirs = _public(mirror), _public(original)
    assert set(mine) - EXTRA == set(theirs)
    for name, signature in theirs.items():
        assert mine[name].parameters == signature.parameters, name
        returned, awaited = str(mine[name].return_annotation), str(signature.return_annotation)
        assert returned == awaited.replace("AsyncIterator", "Iterator"), name


@pytest.mark.parametrize("owner", [sync.Mesh, sync.Task, sync.RunHandle])
def test_derived_methods_look_like_ordinary_methods_of_their_class(owner: type) -> None:
    mock = Mock(spec=owner)
    for name in _public(owner).keys() - {"connect"}:
        method = getattr(owner, name)
        assert (method.__module__, method.__qualname__) == (owner.__module__, f"{owner.__name__}.{method.__name__}")
        assert not re.search(r"\bawait ", method.__doc__), name
        assert not isinstance(getattr(mock, name), AsyncMock), name


def test_the_annotations_of_derived_methods_resolve() -> None:
    """`run.step` builds a function's result from its return annotation."""
    for method in (sync.Mesh.agents, sync.Mesh.peers, sync.Mesh.find):
        assert typing.get_type_hints(method)["return"] == list[AgentInfo]
    assert sync.Mesh.reach_consensus is sync.Mesh.vote
    assert typing.get_type_hints(sync.RunHandle.signal) == {
        "name": str,
        "payload": typing.Any,
        "id": str,
        "return": str,
    }


def test_sync_attributes_match_the_async_client() -> None:
    mirrored = {"id", "created"}
    for mirror in (sync.Task, sync.RunHandle):
        assert mirrored <= {name for name in vars(mirror) if not name.startswith("_")}
    with sync.Mesh.connect("memory://attributes", namespace="here") as mesh:
        assert (mesh.namespace, repr(mesh)) == ("here", "Mesh('here' at memory://attributes)")
        assert isinstance(mesh.dead, sync.DeadLetters)


def _librarian() -> Agent:
    agent = Agent("librarian", slots=8)

    @agent.capability("double")
    async def double(n: int) -> int:
        return 2 * n

    @agent.capability("refuse")
    async def refuse() -> None:
        raise Reject("not today")

    @agent.capability("break")
    async def fail() -> None:
        raise RuntimeError("broken")

    @agent.capability("enqueue-from-thread")
    def from_thread(url: str, namespace: str, ctx: TaskContext) -> str:
        with sync.Mesh.connect(url, namespace=namespace) as mesh:
            return str(mesh.enqueue("double", n=4, id="child").record().fields["correlation"])

    @agent.workflow("ask-twice")
    async def ask_twice(run: Run, n: int) -> int:
        doubled = await run.call("double", n=n)
        run.set_status(doubled=doubled)
        run.update("doubled")(lambda: doubled)
        return int(doubled + await run.signal("more"))

    @agent.workflow("decide")
    async def decide(run: Run) -> str:
        return str(await run.ask("Yes?", options=["yes", "no"], to="finance"))

    @agent.bids("double")
    async def bid(call: CallForBids) -> Bid:
        return Bid(eta=1)

    @agent.workflow("count-aloud")
    async def count_aloud(run: Run, n: int) -> int:
        run.emit(n)
        return await run.call("double" if n > 2 else "unserved", n=n)

    @agent.on("ask")
    async def ask(message: Message) -> object:
        return {"heard": message.payload}

    return agent


@pytest.fixture
def mesh(url: str, namespace: str) -> Iterator[sync.Mesh]:
    """An open client, and an agent at work on a loop of its own."""
    agent = _librarian()
    with sync.Mesh.connect(url, namespace=namespace) as mesh, sync.Mesh.connect(url, namespace=namespace) as other:
        serving = threading.Thread(target=other.wait, args=(agent.serve,))
        serving.start()
        eventually_sync(lambda: [one for one in mesh.agents() if one.state == "ready"])
        yield mesh
        agent.stop()
        serving.join(10)


def test_a_task_is_enqueued_and_its_result_waited_for(mesh: sync.Mesh) -> None:
    task = mesh.enqueue("double", n=21, id="the-answer")
    assert (task.id, task.created, repr(task)) == ("the-answer", True, "Task('the-answer')")
    assert task.result(timeout=10) == 42
    assert task.record().state == TaskState.SUCCEEDED
    assert [record.state for record in task.watch()] == [TaskState.SUCCEEDED]
    assert mesh.task("the-answer").result(timeout=10) == 42
    assert not mesh.enqueue("double", {"n": 21}, id="the-answer").created
    assert mesh.call("double", {"n": 5}, timeout=10) == 10


def test_sync_client_raises_the_same_errors_as_the_async_client(mesh: sync.Mesh) -> None:
    mesh.enqueue("double", {"n": 1}, id="one")
    with pytest.raises(errors.PayloadConflict):
        mesh.enqueue("double", {"n": 2}, id="one")
    with pytest.raises(errors.TaskFailed, match="not today"):
        mesh.call("refuse", timeout=10)
    with pytest.raises(errors.ResultTimeout):
        mesh.enqueue("double", n=1, delay=60).result(timeout=0.05)
    with pytest.raises(errors.UnknownAgent):
        mesh.send("nobody", "ask")
    with pytest.raises(errors.TaskNotFound):
        mesh.task("no-such-task").record()


def test_enqueue_many_returns_a_task_or_an_error_for_each_payload(mesh: sync.Mesh) -> None:
    verdicts = mesh.enqueue_many("double", [{"n": 1}, {"n": 2}, {"n": 3}], ids=["a", "b", "a"])
    assert [type(one).__name__ for one in verdicts] == ["Task", "Task", "PayloadConflict"]
    assert [one.result(30) for one in verdicts if isinstance(one, sync.Task)] == [2, 4]


def test_map_is_a_plain_iterator(mesh: sync.Mesh) -> None:
    drawn: list[int] = []

    def payloads() -> Iterator[dict[str, int]]:
        for n in range(10_000):
            drawn.append(n)
            yield {"n": n}

    results = mesh.map("double", payloads(), limit=4)
    assert [next(results) for _ in range(10)] == [2 * n for n in range(10)]
    assert len(drawn) < 30
    typing.cast("typing.Generator[object]", results).close()
    assert sorted(mesh.map("double", [{"n": n} for n in range(30)], limit=7, ordered=False)) == [
        2 * n for n in range(30)
    ]
    failed = list(mesh.map("refuse", [{}, {}], raising=False))
    assert [type(one) for one in failed] == [errors.TaskFailed, errors.TaskFailed]


DRAWS: dict[str, Callable[[sync.Mesh, Iterator[dict[str, int]]], object]] = {
    "enqueue_many": lambda mesh, payloads: mesh.enqueue_many("double", payloads),
    "map": lambda mesh, payloads: list(mesh.map("double", payloads)),
    "start_many": lambda mesh, payloads: mesh.start_many("count", payloads),
}


@pytest.mark.parametrize("draws", DRAWS.values(), ids=DRAWS)
def test_payloads_are_iterated_in_the_calling_thread(
    mesh: sync.Mesh, draws: Callable[[sync.Mesh, Iterator[dict[str, int]]], object]
) -> None:
    """They may be slow, use the mesh, belong to that thread, or end it: nobody else feels it."""

    def payloads() -> Iterator[dict[str, int]]:
        assert threading.current_thread() is threading.main_thread()
        assert asyncio._get_running_loop() is None
        with ThreadPoolExecutor(1) as another:
            assert another.submit(lambda: mesh.call("double", n=2, timeout=10)).result() == 4
        yield {"n": mesh.call("double", n=1, timeout=10)}
        sys.exit("bad line 2")

    with pytest.raises(SystemExit, match="bad line 2"):
        draws(mesh, payloads())
    assert mesh.call("double", n=3, timeout=10) == 6


def test_queue_empty_exception_raised_by_a_payload_iterator_reaches_the_caller(mesh: sync.Mesh) -> None:
    waiting: SimpleQueue[int] = SimpleQueue()
    with pytest.raises(Empty):
        mesh.enqueue_many("double", ({"n": waiting.get_nowait()} for _ in range(2)))


def test_map_can_consume_another_map(mesh: sync.Mesh) -> None:
    assert list(mesh.map("double", ({"n": n} for n in mesh.map("double", [{"n": 1}, {"n": 2}])))) == [4, 8]


def test_sync_client_sends_messages_and_requests(mesh: sync.Mesh) -> None:
    assert mesh.request("ask", {"a": 1}, timeout=10) == {"heard": {"a": 1}}
    assert mesh.request("ask", 2, to="librarian", timeout=10) == {"heard": 2}
    assert mesh.send("librarian", "ask") != mesh.broadcast("ask")
    with pytest.raises(errors.NotUnderstood):
        mesh.request("sing", to="librarian", timeout=10)


def test_sync_client_pauses_resumes_and_cancels(mesh: sync.Mesh) -> None:
    assert (mesh.pause("double"), mesh.pause("double")) == (True, False)
    task = mesh.enqueue("double", n=1, at=datetime.now(UTC) + timedelta(hours=1))
    assert (task.cancel(by="me"), task.cancel()) == ("ok", "closed cancelled")
    assert (mesh.resume("double"), mesh.resume("double")) == (True, False)


def test_a_run_is_started_signalled_and_its_result_waited_for(mesh: sync.Mesh) -> None:
    run = mesh.start("ask-twice", n=2, id="the-run")
    assert (run.id, run.created, repr(run)) == ("the-run", True, "RunHandle('the-run')")
    assert not mesh.start("ask-twice", {"n": 2}, id="the-run").created
    with pytest.raises(errors.RunConflict):
        mesh.start("ask-twice", {"n": 2}, id="the-run", on_conflict="fail")
    eventually_sync(lambda: run.status() and run.head().state == "parked")
    assert run.status() == {"doubled": 4}
    assert run.update("doubled", id="asked", timeout=10) == 4
    assert (run.pause(by="me"), run.pause()) == ("ok", "unchanged paused")
    assert (run.signal("more", 1, id="once"), run.signal("more", 1, id="once")) == ("ok", "duplicate")
    assert run.resume(by="me") == "ok"
    assert mesh.run("the-run").result(timeout=10) == 5
    assert [record["what"] for record in run.history()] == [
        *("start", "call", "done", "signal", "patched", "signal", "end")
    ]
    assert (run.cancel(), run.terminate()) == ("closed", "closed succeeded")
    with pytest.raises(errors.RunNotFound):
        mesh.run("no-such-run").head()


def test_a_run_is_skipped_streamed_and_forked(mesh: sync.Mesh) -> None:
    run = mesh.start("count-aloud", n=2)
    [path] = eventually_sync(lambda: [record["path"] for record in run.history() if record["what"] == "call"])
    assert (run.skip(path, 7), run.result(30)) == ("ok", 7)
    assert [chunk.value for chunk in run.stream()] == [2]
    fork = run.fork(path, "the-fork", {"n": 5})
    assert (fork.id, fork.result(30)) == ("the-fork", 10)


def test_a_declined_question_fails_its_run_and_a_retry_asks_again(mesh: sync.Mesh) -> None:
    run = mesh.start("decide")
    [question] = eventually_sync(mesh.inbox.questions)
    assert mesh.inbox.count() == 1
    mesh.inbox.decline(question)
    with pytest.raises(errors.RunFailed, match="was declined"):
        run.result(30)
    assert run.retry() == "ok"
    mesh.inbox.answer(*eventually_sync(mesh.inbox.questions), "yes")
    assert run.result(30) == "yes"


def test_a_schedule_is_read_paused_run_and_removed(mesh: sync.Mesh) -> None:
    schedule = mesh.schedule("leap-day", cron="0 0 29 2 *", task="double", input={"n": 4})
    assert (schedule.name, schedule.verdict, repr(schedule)) == ("leap-day", "created", "Schedule('leap-day')")
    assert [(time.month, time.day) for time in schedule.next(2)] == [(2, 29)] * 2
    assert (schedule.pause(), schedule.record().state, schedule.resume()) == ("ok", "paused", "ok")
    assert mesh.task(schedule.run_now()).result(30) == 8
    assert (schedule.remove(), schedule.remove()) == (True, False)


def test_an_auction_is_opened_and_inspected(mesh: sync.Mesh) -> None:
    auction = mesh.auction("double", n=4, id="lot-1", window=30)
    assert (auction.id, auction.created, repr(auction)) == ("lot-1", True, "Auction('lot-1')")
    assert auction.result(60) == 8
    assert auction.cancel() == f"closed {auction.record().state}"
    assert "librarian" in str(auction.audit())


def test_dead_letters_are_listed_replayed_and_removed(mesh: sync.Mesh) -> None:
    task = mesh.enqueue("break", id="broken")
    with pytest.raises(errors.TaskDead, match="RuntimeError: broken"):
        task.result(10)
    assert mesh.dead.counts() == {"break": 1}
    (letter,) = mesh.dead.letters("break", error="RuntimeError")
    assert list(mesh.dead.letters("break", error="ValueError")) == []
    assert mesh.dead.newest(5, "break")[:2] == ([letter], 0)
    assert (mesh.dead.letter("broken"), mesh.dead.payload(letter)) == (letter, "{}")
    assert mesh.dead.replay(letter) == "ok broken"
    eventually_sync(lambda: mesh.dead.counts() == {"break": 1})
    (again,) = mesh.dead.letters()
    assert (again.id, mesh.dead.remove(again), mesh.dead.remove(again)) == ("broken", True, False)


def test_questions_are_listed_and_answered(mesh: sync.Mesh) -> None:
    run = mesh.start("decide", id="d")
    (question,) = eventually_sync(lambda: mesh.inbox.questions(to="finance"))
    assert mesh.inbox.question(question.id).options == ("yes", "no")
    mesh.inbox.answer(question.id, "yes", by="jane")
    assert run.result(10) == "yes"
    with pytest.raises(errors.QuestionClosed, match="jane has already answered"):
        mesh.inbox.answer(question.id, "no")


def test_sync_code_can_call_async_only_apis_through_mesh_wait(mesh: sync.Mesh) -> None:
    (agent,) = mesh.agents()
    assert {one.capability for one in mesh.wait(lambda m: m.status.capabilities())} >= {"double", "refuse"}
    assert mesh.wait(lambda m: m.registry.resolve("librarian")).id == agent.id


def test_many_threads_share_one_client(mesh: sync.Mesh) -> None:
    with ThreadPoolExecutor(16) as threads:
        results = list(threads.map(lambda n: mesh.call("double", {"n": n}, timeout=30), range(200)))
    assert results == [2 * n for n in range(200)]


def test_task_enqueued_by_a_sync_handler_inherits_the_correlation_id(mesh: sync.Mesh, url: str) -> None:
    parent = mesh.enqueue("enqueue-from-thread", url=url, namespace=mesh.namespace, id="parent")
    assert parent.result(10) == "parent"


def test_sync_client_works_with_the_in_memory_server() -> None:
    agent = _librarian()
    with sync.Mesh.connect("memory://sync-and-serve") as mesh:
        task = mesh.enqueue("double", n=2)
        mesh.wait(lambda m: agent.serve(m, burst=True))
        assert task.result(30) == 4


def test_using_a_closed_mesh_or_opening_an_open_mesh_raises_config_error() -> None:
    mesh = sync.Mesh.connect("memory://unopened")
    with mesh:
        with pytest.raises(errors.ConfigError, match="already open"):
            mesh.open()
        mesh.enqueue("double", n=1)
    with pytest.raises(errors.ConfigError, match="use it inside its `with`"):
        mesh.agents()
    with pytest.raises(errors.ConfigError, match="use it inside its `with`"):
        mesh.task("x")
    mesh.close()
    with mesh:
        assert mesh.agents() == []


def test_concurrent_first_calls_connect_once(url: str, namespace: str) -> None:
    """As in a web application, whose threads begin together."""
    mesh = sync.Mesh.connect(url, namespace=namespace)
    before = threading.active_count()
    with ThreadPoolExecutor(8) as threads:
        made = list(threads.map(lambda n: mesh.enqueue("double", n=n, id="one" if n else "two"), [1] * 8))
        assert sum(task.created for task in made) == 1
        assert threading.active_count() - before <= 8 + 1
    assert list(mesh.dead.letters()) == []
    mesh.close()


def test_threads_that_wait_for_the_first_connection_share_its_error(namespace: str) -> None:
    before = {*threading.enumerate()}
    mesh = sync.Mesh.connect(f"redis://{CLOSED}", namespace=namespace, patience=0)

    def error(_: int) -> str:
        with pytest.raises(errors.MeshError) as raised:
            mesh.agents()
        return type(raised.value).__name__

    with ThreadPoolExecutor(4) as threads:
        assert "StoreUnavailable" in set(threads.map(error, range(4)))
    assert "streammesh" not in {thread.name for thread in {*threading.enumerate()} - before}


def test_failed_connect_leaves_no_thread(namespace: str) -> None:
    before = {*threading.enumerate()}
    with pytest.raises(errors.StoreUnavailable):
        sync.Mesh.connect(f"redis://{CLOSED}", namespace=namespace, patience=0).open()
    assert "streammesh" not in {thread.name for thread in {*threading.enumerate()} - before}


def test_closing_the_client_raises_mesh_error_in_a_thread_that_is_waiting_for_a_result() -> None:
    with sync.Mesh.connect("memory://closing") as mesh, ThreadPoolExecutor(1) as threads:
        task = mesh.enqueue("nobody-does-this")
        waiting = threads.submit(task.result)
        eventually_sync(lambda: "waiters" in task.record().fields)
        mesh.close()
        with pytest.raises(errors.MeshError, match="closed during this call"):
            waiting.result(10)


def test_ctrl_c_interrupts_waiting_for_a_result_and_leaves_the_client_usable(
    url: str, namespace: str, tmp_path: Path
) -> None:
    """Ctrl-C in a script that waits for ever: the script ends, and ends soon."""
    script = tmp_path / "waits.py"
    script.write_text(
        "from streammesh.sync import Mesh\n"
        f"with Mesh.connect({url!r}, namespace={namespace!r}) as mesh:\n"
        "    task = mesh.enqueue('nobody-does-this')\n"
        "    try:\n"
        "        print('waiting', flush=True)\n"
        "        task.result()\n"
        "    except KeyboardInterrupt:\n"
        "        print(task.record().state, flush=True)\n"
    )
    with subprocess.Popen(
        [sys.executable, str(script)],
        stdout=subprocess.PIPE,
        text=True,
        cwd=Path(__file__).parents[2],
        env={"PYTHONPATH": str(Path(__file__).parents[2])},
    ) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "waiting\n"
        with sync.Mesh.connect(url, namespace=namespace) as mesh:
            eventually_sync(lambda: [one for one in _replies(mesh) if one])
        process.send_signal(2)
        assert process.stdout.readline() == "queued\n"
        assert process.wait(30) == 0


def _replies(mesh: sync.Mesh) -> list[str]:
    """The ids of tasks that somebody waits for."""

    async def look(m: AsyncMesh) -> list[str]:
        found: list[str] = []
        cursor = "0"
        while True:
            cursor, keys = await m.store.command("SCAN", cursor, "MATCH", m.keys.task("*"), "COUNT", 10_000)
            found += [key for key in keys if await m.store.command("HEXISTS", key, "waiters")]
            if cursor == "0":
                return found

    return mesh.wait(look)


@pytest.mark.parametrize(
    "use",
    [
        "mesh.enqueue('x')",
        "mesh.run('r').status()",
        "mesh.wait(lambda m: m.enqueue('x'))",
        "list(mesh.map('x', [{}]))",
        "unopened.open()",
    ],
)
def test_call_during_interpreter_shutdown_raises_instead_of_hanging(url: str, namespace: str, use: str) -> None:
    """The loop's thread stands still by then: a call would wait for ever."""
    script = f"""
from streammesh.sync import Mesh
mesh = Mesh.connect({url!r}, namespace={namespace!r}).open()
unopened = Mesh.connect({url!r}, namespace={namespace!r})
class Late:
    def __del__(self):
        try:
            {use}
        except Exception as error:
            print(type(error).__name__, error)
        mesh.close()
        print("closed")
late = Late()
"""
    ended = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=30, check=True)
    assert "MeshError the client was closed at interpreter shutdown, so nothing was sent" in ended.stdout
    assert ended.stdout.endswith("closed\n")
    assert ended.stderr == ""


def test_atexit_callback_can_use_a_mesh_that_connected_after_the_callback_was_registered(
    url: str, namespace: str
) -> None:
    script = f"""
import atexit
from streammesh.sync import Mesh
mesh = Mesh.connect({url!r}, namespace={namespace!r})
atexit.register(lambda: print(mesh.enqueue("flush").created))
mesh.enqueue("x")
"""
    ended = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=30, check=True)
    assert (ended.stdout, ended.stderr) == ("True\n", "")


def test_signals_argument_of_start_is_iterated_in_the_calling_thread(url: str, namespace: str) -> None:
    signals = (("thread", threading.get_ident()) for _ in range(1))
    with sync.Mesh.connect(url, namespace=namespace) as mesh:
        assert mesh.start("w", signals=signals).history()[1]["payload"] == threading.get_ident()


def test_topics_can_be_read_with_a_plain_for_loop(url: str, namespace: str) -> None:
    heard: list[int] = []
    with sync.Mesh.connect(url, namespace=namespace) as mesh, mesh.subscribe("news", group="readers") as messages:
        for n in range(3):
            mesh.publish("news", {"n": n}, require_subscriber=True)
        for message in messages:
            heard.append(message.payload["n"])
            if len(heard) == 3:
                messages.stop()
    assert heard == [0, 1, 2]


def test_closing_the_mesh_stops_a_topic_reader_without_warnings(
    url: str, namespace: str, caplog: pytest.LogCaptureFixture
) -> None:
    heard = threading.Event()

    def read() -> None:
        with suppress(errors.MeshError):
            for _ in messages:
                heard.set()

    with sync.Mesh.connect(url, namespace=namespace) as mesh:
        messages = mesh.subscribe("news")
        messages.__enter__()
        reader = threading.Thread(target=read)
        reader.start()
        mesh.publish("news", 1)
        assert heard.wait(10)
    reader.join(10)
    assert not reader.is_alive()
    assert [one for one in caplog.records if one.levelname == "WARNING"] == []


def test_failed_message_becomes_a_dead_letter(url: str, namespace: str) -> None:
    with sync.Mesh.connect(url, namespace=namespace) as mesh, mesh.subscribe("orders", group="packers") as messages:
        mesh.publish("orders", 17)
        next(messages).done(failed="a bad order")
        assert mesh.wait(lambda own: own.dead.counts()) == {"inbox": 1}


def test_task_handle_cannot_be_moved_to_another_client_or_deep_copied() -> None:
    with sync.Mesh.connect("memory://both") as keeper, sync.Mesh.connect("memory://both") as other:
        task = keeper.enqueue("x")
        with pytest.raises(errors.ConfigError, match=re.escape(f"from this Mesh with mesh.task('{task.id}')")):
            other.results([task], timeout=30)
        for one in (keeper, task):
            with pytest.raises(TypeError, match=r"cannot copy or pickle.*call Mesh\.connect"):
                copy.deepcopy(one)


def test_a_log_handler_may_use_the_mesh(script: Callable[..., subprocess.Popen[str]]) -> None:
    """It is locked meanwhile, and the thread of the client has something to log as well."""
    program = script("""
import logging
from streammesh.sync import Mesh

mesh = Mesh.connect("memory://")

class ToMesh(logging.Handler):
    def emit(self, record):
        mesh.enqueue("log", text=record.getMessage())

logging.basicConfig(level=logging.DEBUG, handlers=[ToMesh()])
logging.error("the first word")
print(len(mesh.tasks(capability="log")) > 0)
""")
    out, _ = program.communicate(timeout=30)
    assert out == "True\n"


def test_log_handler_that_enqueues_during_an_outage_does_not_deadlock(
    script: Callable[..., subprocess.Popen[str]],
) -> None:
    program = script("""
import logging, socket
from streammesh.sync import Mesh

closed = socket.socket()
closed.bind(("127.0.0.1", 0))
mesh = Mesh.connect(f"redis://127.0.0.1:{closed.getsockname()[1]}", patience=0.5)

class ToMesh(logging.Handler):
    def emit(self, record):
        try:
            mesh.enqueue("log", text=record.getMessage())
        except Exception as error:
            print(type(error).__name__)

logging.getLogger("shop").addHandler(ToMesh())
logging.getLogger("streammesh").addHandler(ToMesh())
logging.getLogger("shop").error("the payment service is down")
""")
    out, _ = program.communicate(timeout=30)
    assert "StoreUnavailable" in out


@pytest.mark.parametrize("module", ["anyio._backends._asyncio", "stringprep", "_itertools", "task_listing", "paging"])
def test_child_forked_during_the_first_call_of_another_thread_can_use_the_client(
    script: Callable[..., subprocess.Popen[str]], module: str
) -> None:
    code = """
import os, signal, sys, threading, time
from streammesh.sync import Mesh
# Only a name makes Python import its codec for hosts.
mesh, importing = Mesh.connect(sys.argv[1].replace("127.0.0.1", "localhost"), namespace=sys.argv[2]), threading.Event()

def telling(event, said):
    # Before the lock of a module is taken, and under the locks of those that import it.
    if event == "import" and said[0].endswith(sys.argv[3]) and not importing.is_set():
        importing.set()
        time.sleep(0.2)

sys.addaudithook(telling)
first = threading.Thread(target=lambda: (mesh.enqueue("x"), mesh.tasks(), importing.set()))
first.start()
assert importing.wait(30)
if child := os.fork():
    first.join()
    sys.exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
signal.alarm(20)
os._exit(0 if mesh.enqueue("x").created and mesh.tasks() else 1)
"""
    # An interpreter of its own: a prepared one has imported everything.
    program = script(
        f"import os, sys\nos.execl(sys.executable, sys.executable, '-c', {code!r}, URL, SPACE, {module!r})"
    )
    assert program.wait(40) == 0


def test_start_many_schedule_and_publish_pass_on_headers(sync_mesh: sync.Mesh) -> None:
    headers = {"customer": "ada"}
    with sync_mesh.subscribe("orders") as messages:
        sync_mesh.publish("orders", headers=headers)
        assert next(iter(messages)).headers == headers
    sync_mesh.start_many("report", [{}], headers=headers)
    schedule = sync_mesh.schedule("yearly", workflow="report", cron="@yearly", headers=headers)
    schedule.run_now()
    schedule.remove()
    assert sync_mesh.erase(header=headers).runs == 2
