"""Executes, replays and forks random workflows, and compares them with plain asyncio.

    python -m tests.runs.programs COUNT [FIRST]

This checks COUNT programs and prints a fingerprint of their journals, which must be equal on every Python version.

A program is a tree of nested tuples that is generated from a seed and interpreted by `carry_out`. It must behave the
same in a run and on an ordinary event loop. `Plain`, the oracle, uses that loop and delivers results in journal order.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import json
import random
import sys
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable
from datetime import datetime
from typing import Any, cast

from streammesh.errors import StepFailed
from streammesh.runs.engine.journal_records import is_told
from streammesh.runs.run import Run
from tests.runs.program_maker import Maker, Node
from tests.runs.shapes import Shape
from tests.runs.world import World, commands, notifications, replayed


def identity(value: Any) -> Any:
    return value


# -- making one


# -- carrying one out


class Doing:
    """One execution of a program; ``run`` is a Run, or what stands for it."""

    def __init__(self, run: Any) -> None:
        self.run = run
        self.events = {name: asyncio.Event() for name in "xy"}
        self.queue: asyncio.Queue[Any] = asyncio.Queue()
        self.locks: dict[str, Any] = {"lock": asyncio.Lock(), "semaphore": asyncio.Semaphore(2)}
        self.log: list[Any] = []
        #: The results that common asyncio orders, or chooses, as it likes.
        self.aside: list[Any] = []
        self.tasks: list[asyncio.Future[Any]] = []
        self.returned = False

    async def all(self, node: Node) -> Any:
        value = await self._attempt(node)
        self.returned = True
        return [value, self.log, self.aside]

    def do(self, node: Node) -> Awaitable[Any]:
        return getattr(self, f"_{node[0]}")(*node[1:])

    async def _call(self, capability: str, label: int) -> Any:
        return await self.run.call(capability, v=label)

    async def _step(self, label: int) -> Any:
        return await self.run.step(identity, label)

    async def _sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def _signal(self, name: str, seconds: float) -> Any:
        return await self.run.signal(name, timeout=seconds)

    async def _child(self, label: int) -> str:
        return str(await self.run.child("kid", v=label))[-1:]

    async def _now(self) -> str:
        return str(self.run.now().isoformat())

    async def _chance(self) -> None:
        self.aside.append([str(self.run.uuid()), self.run.random().random()])

    async def _set(self, name: str) -> None:
        self.events[name].set()

    async def _put(self, label: int) -> None:
        await self.queue.put(label)

    async def _later(self, how: str, seconds: float, label: int) -> None:
        loop = asyncio.get_running_loop()

        def happen(*_: Any) -> None:
            self.log.append(["happened", label])
            self.events["x"].set()
            if how == "task":
                self.tasks.append(asyncio.ensure_future(self._attempt(("call", "echo", label))))
            elif how == "soon":
                loop.call_later(seconds, self.log.append, ["later", label])

        if how == "done":
            asyncio.ensure_future(asyncio.sleep(0)).add_done_callback(happen)
        elif how == "later":
            loop.call_later(seconds, happen)
        else:
            loop.call_soon(happen)

    async def _fail(self, how: str) -> None:
        raise {"ValueError": ValueError, "KeyError": KeyError, "CancelledError": asyncio.CancelledError}[how](how)

    async def _patched(self, id: str) -> bool:
        # A background task's calls after the return are discarded, so a replay need not repeat their answers.
        return bool(self.run.patched(id)) or self.returned

    async def _await(self, name: str, seconds: float) -> str:
        async with asyncio.timeout(seconds):
            await self.events[name].wait()
        return name

    async def _get(self, seconds: float) -> Any:
        async with asyncio.timeout(seconds):
            return await self.queue.get()

    async def _several(self, nodes: tuple[Node, ...]) -> Any:
        return [await self.do(node) for node in nodes]

    async def _gather(self, exceptions: bool, nodes: tuple[Node, ...]) -> Any:
        got = await asyncio.gather(*map(self.do, nodes), return_exceptions=exceptions)
        return [type(one).__name__ if isinstance(one, BaseException) else one for one in got]

    async def _wait(self, when: str, seconds: float | None, nodes: tuple[Node, ...]) -> Any:
        tasks = [
            asyncio.create_task(self._attempt(node)) if n % 2 else asyncio.gather(self._attempt(node))
            for n, node in enumerate(nodes)
        ]
        done, pending = await asyncio.wait(tasks, timeout=seconds, return_when=when)
        self.aside.append([tasks.index(one) for one in done])
        for one in tasks:
            if one in pending:
                one.cancel()
        return [str(one.result()) if not one.cancelled() else "cancelled" for one in tasks if one in done]

    async def _completed(self, nodes: tuple[Node, ...]) -> Any:
        works: list[Any] = [self._attempt(node) for node in nodes]
        if not isinstance(self.run, Run):
            # In a workflow the order of the list counts, elsewhere addresses do.
            works = [asyncio.ensure_future(work) for work in works]
        return [await one for one in asyncio.as_completed(works)]

    async def _group(self, nodes: tuple[Node, ...]) -> Any:
        try:
            async with asyncio.TaskGroup() as group:
                tasks: list[Any] = [group.create_task(cast(Any, self.do(node))) for node in nodes]
        except BaseExceptionGroup as several:
            return [type(one).__name__ for one in several.exceptions]
        return ["cancelled" if task.cancelled() else task.result() for task in tasks]

    async def _timeout(self, seconds: float, node: Node) -> Any:
        async with asyncio.timeout(seconds):
            return await self.do(node)

    async def _wait_for(self, seconds: float | None, node: Node) -> Any:
        return await asyncio.wait_for(self.do(node), seconds)

    async def _shield(self, seconds: float, node: Node) -> Any:
        inner = asyncio.ensure_future(self._attempt(node))
        try:
            async with asyncio.timeout(seconds):
                return await asyncio.shield(inner)
        except TimeoutError:
            return ["late", await inner]

    async def _locked(self, what: str, node: Node) -> Any:
        async with self.locks[what]:
            self.log.append(what)
            # Not for ever: what is inside may wait for the same one.
            async with asyncio.timeout(20):
                return await self.do(node)

    async def _finally(self, node: Node, cleanup: Node) -> Any:
        try:
            return await self.do(node)
        finally:
            self.log.append("finally")
            self.log.append(await self._attempt(cleanup))

    async def _generator(self, some: int, nodes: tuple[Node, ...], cleanup: Node) -> Any:
        async def items() -> AsyncGenerator[Any]:
            try:
                for node in nodes:
                    yield await self._attempt(node)
            finally:
                self.log.append("closing")
                self.log.append(await self._attempt(cleanup))

        got: list[Any] = []
        async for item in items():
            got.append(item)
            if len(got) > some:
                break
        return got

    async def _cancel(self, seconds: float, node: Node) -> Any:
        task = asyncio.ensure_future(self.do(node))
        await asyncio.sleep(seconds)
        task.cancel("enough")
        try:
            return await task
        except asyncio.CancelledError:
            if (mine := asyncio.current_task()) and mine.cancelling():
                raise
            return "cancelled"

    async def _background(self, node: Node) -> None:
        self.tasks.append(asyncio.ensure_future(self._attempt(node)))

    async def _attempt(self, node: Node) -> Any:
        try:
            return await self.do(node)
        except (Exception, asyncio.CancelledError) as error:
            if (mine := asyncio.current_task()) and mine.cancelling():
                raise
            return [type(error).__name__]


def program(number: int) -> tuple[Node, Shape]:
    maker = Maker(number)
    node: Node = ("several", tuple(maker.node() for _ in range(maker.chance.randint(1, 4))))

    async def made(run: Run) -> Any:
        return await Doing(run).all(node)

    signals = tuple((maker.chance.choice("ab"), n) for n in range(maker.chance.randint(0, 3)))
    return node, Shape(f"program-{number}", made, signals, cancel=maker.chance.random() < 0.15)


# -- the oracle


class Plain(asyncio.SelectorEventLoop):
    """asyncio's own loop; timers fire, and time goes on, as somebody says."""

    now = 0.0

    def __init__(self) -> None:
        super().__init__()
        self.handles: list[asyncio.TimerHandle] = []

    def time(self) -> float:
        return self.now

    def call_at(  # type: ignore[override]
        self, when: float, callback: Any, *args: Any, context: Any = None
    ) -> asyncio.TimerHandle:
        handle = asyncio.TimerHandle(when, callback, args, self, context)
        self.handles.append(handle)
        return handle

    def settle(self) -> None:
        """Run all that is ready, and all that becomes so."""
        while self._ready:  # type: ignore[attr-defined]
            self.call_soon(self.stop)
            self.run_forever()
            # `stop` itself is nothing that was ready.
            if all(handle._callback == self.stop for handle in self._ready):  # type: ignore[attr-defined]
                self._ready.clear()  # type: ignore[attr-defined]


class Stand:
    """Stands for a Run on a common loop."""

    def __init__(self, loop: Plain) -> None:
        self.loop = loop
        self.futures: dict[Any, asyncio.Future[Any]] = {}
        self.children: list[asyncio.Future[Any]] = []
        self.came: dict[str, deque[Any]] = {"a": deque(), "b": deque()}
        self.waiters: list[tuple[str, asyncio.Future[Any]]] = []

    async def call(self, capability: str, v: int) -> Any:
        self.futures[v] = future = self.loop.create_future()
        return await future

    async def step(self, function: Callable[..., Any], label: int) -> Any:
        return await self.call("", label)

    async def child(self, workflow: str, v: int) -> Any:
        future = self.loop.create_future()
        self.children.append(future)
        return await future

    async def signal(self, name: str, timeout: float) -> Any:
        async with asyncio.timeout(timeout):
            if self.came[name]:
                return self.came[name].popleft()
            waiter = name, self.loop.create_future()
            self.waiters.append(waiter)
            try:
                return await waiter[1]
            finally:
                if waiter in self.waiters:
                    self.waiters.remove(waiter)

    def signalled(self, name: str, payload: Any) -> None:
        for waiter in self.waiters:
            if waiter[0] == name and not waiter[1].done():
                self.waiters.remove(waiter)
                waiter[1].set_result(payload)
                return
        self.came[name].append(payload)

    def now(self) -> datetime:
        from datetime import UTC

        return datetime.fromtimestamp(self.loop.now, UTC)

    def uuid(self) -> str:
        return ""

    def random(self) -> random.Random:
        return random.Random()

    def patched(self, id: str) -> bool:
        return True


def plainly(node: Node, journal: list[dict[str, Any]]) -> Any:
    """The result of the program on a common loop, with what the journal says, in its order; the exception's name if it
    fails.
    """
    loop = Plain()
    loop.set_exception_handler(lambda loop, context: None)
    stand = Stand(loop)

    async def begin() -> Any:
        return await Doing(stand).all(node)

    timers = [record["path"] for record in journal if record["what"] == "timer"]
    kids = [record["path"] for record in journal if record["what"] == "child"]
    labels = {record["path"]: record["payload"]["v"] for record in journal if record["what"] == "call"}
    try:
        loop.now = datetime.fromisoformat(journal[0]["at"]).timestamp()
        root = loop.create_task(begin())
        loop.settle()
        for record in filter(is_told, journal[1:]):
            if root.done() or record["what"] == "end":
                break
            if "at" in record:
                loop.now = max(loop.now, datetime.fromisoformat(record["at"]).timestamp())
            future: asyncio.Future[Any] | None = None
            match record["what"]:
                case "fired":
                    handle = loop.handles[timers.index(record["of"])]
                    if not handle.cancelled():
                        loop._ready.append(handle)  # type: ignore[attr-defined]
                case "signal":
                    stand.signalled(record["name"], record["payload"])
                case "cancel":
                    root.cancel()
                case "step":
                    future = stand.futures[record["result"]]
                case _ if record["of"] in kids:
                    future = stand.children[kids.index(record["of"])]
                case _:
                    future = stand.futures[labels[record["of"]]]
            if future is not None and not future.done():
                if record["what"] == "failed":
                    future.set_exception(StepFailed(record["error"], path=record["of"]))
                else:
                    future.set_result(record["result"])
            loop.settle()
        if not root.done():
            return "it waits for ever"
        if root.cancelled() or root.exception():
            return "cancelled" if root.cancelled() else "failed"
        # A copy: what is left behind goes on writing, below.
        return json.loads(json.dumps(root.result()[:2]))
    finally:
        for task in asyncio.all_tasks(loop):
            task._log_destroy_pending = False  # type: ignore[attr-defined]
            with contextlib.suppress(BaseException):
                task.get_coro().throw(GeneratorExit())
        loop.close()


# -- the laws


#: On earlier Pythons these are not what they are in runs, and in later ones.
CHANGED = {"wait_for": (3, 12), "group": (3, 13)}


def plain_is_later(node: Any) -> bool:
    """Whether there is something in it that asyncio of this Python does in another way than later ones,
    and than runs.
    """
    if not isinstance(node, tuple):
        return False
    return (bool(node) and sys.version_info < CHANGED.get(node[0], (3,))) or any(map(plain_is_later, node))


def check(number: int, thorough: bool = True) -> list[dict[str, Any]]:
    """Execute the program of a number, twice as often with executors that are lost, and look whether the laws hold; its
    journals.
    """
    node, shape = program(number)
    journals: list[dict[str, Any]] = []
    for crash in (0.0, 0.3):
        world = World(shape, number, crash=crash)
        state, value = world.run()
        journal = world.journal
        journals += journal
        records, starts, ending = replayed(shape.function, journal)
        assert (records, starts) == ([], []), "a whole journal asks for more"
        assert ending is not None
        assert (ending[0], json.loads(ending[1]) if state == "succeeded" else ending[1]) == (state, value)
        if crash or not thorough:
            continue
        if not plain_is_later(node):
            plain = plainly(node, journal)
            assert plain == (value[:2] if state == "succeeded" else state), f"plain asyncio comes to {plain}"
        every = {record["path"]: record for record in commands(journal)}
        for length in range(1, len(journal)):
            prefix = journal[:length]
            known = {record["path"] for record in commands(prefix)}
            due = {path for path, record in every.items() if record["after"] <= notifications(prefix)}
            records, starts, _ = replayed(shape.function, prefix)
            asked = {record["path"] for record in records} | set(starts)
            # A step whose outcome is not yet on record may have been given up by now.
            given_up = {path for path in due - known if every[path]["what"] == "step"}
            if journal[length]["what"] == "step" and (withdrawn := set(starts) - every.keys()):
                # The next result may cancel a step before it starts. A run that resumes here starts that step.
                resumed = World(shape, number).continued(prefix)
                resumed.run()
                assert withdrawn <= set(resumed.ran)
                assert replayed(shape.function, resumed.journal)[:2] == ([], []), f"resumed after {length} records"
                asked -= withdrawn
            assert due - given_up <= known | asked <= due | known, f"after {length} records"
            for record in records:
                assert record == every[record["path"]]
        for path in every:
            fork = World(shape, number).forked(journal, path)
            end = fork.run()
            records, starts, ending = replayed(shape.function, fork.journal, "f1")
            assert (records, starts) == ([], [])
            assert ending is not None
            assert ending[0] == end[0]
    return journals


def main(count: int, first: int = 0, thorough: bool = True) -> str:
    told = hashlib.sha256()
    for number in range(first, first + count):
        try:
            told.update(json.dumps(check(number, thorough)).encode())
        except BaseException as error:
            raise AssertionError(f"program {number}: {error!r}\n{program(number)[0]}") from error
    return told.hexdigest()


if __name__ == "__main__":
    print(main(int(sys.argv[1]), int(sys.argv[2]) if len(sys.argv) > 2 else 0))  # noqa: T201
