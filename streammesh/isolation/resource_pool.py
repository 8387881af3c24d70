"""The worker processes that hold the resources of lifespans with ``isolation="process"``.

Lifespans share a pool if a handler needs them together. Every call takes a turn of its pool, so the pool never has more
workers than turns. Only the pool itself starts workers, so that a cancelled call does not interrupt a load.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from streammesh.errors import ConfigError, InvalidVote, WorkerDied
from streammesh.handlers.around import ThreadHook
from streammesh.handlers.handler import Handler
from streammesh.handlers.importable import place
from streammesh.handlers.lifespan import Lifespan, Resources
from streammesh.handlers.lifespan_scope import log_if_slow
from streammesh.handlers.results import Unfit
from streammesh.isolation.failure_streaks import FailureStreaks
from streammesh.isolation.process_pool import (
    EXIT_TIMEOUT_S,
    Worker,
    WorkerGone,
    Workers,
    how_it_ended,
    key_of,
    unpacked,
)
from streammesh.runtime.recycling import Recycling
from streammesh.runtime.resource_use import ResourceTurns
from streammesh.wire.error_text import error_text, exc_info

#: The pause after a failed load doubles within these bounds.
MIN_BACKOFF_S, MAX_BACKOFF_S = 1.0, 60.0
#: How long a call without a timeout may continue once nothing waits for its answer.
UNWANTED_CALL_S = 300.0

_log = logging.getLogger("streammesh.agent")


def lifespan_groups(handlers: Iterable[Handler], resources: Resources) -> list[tuple[list[Lifespan], list[Handler]]]:
    """Return the isolated lifespans that must share a process, in their order, each with the handlers that use them."""
    groups: dict[frozenset[Lifespan], list[Handler]] = {}
    for handler in handlers:
        if handler.apart and (needed := resources.binding(handler).lifespans):
            joined = [group for group in groups if group & needed]
            groups[needed.union(*joined)] = [*(other for group in joined for other in groups.pop(group)), handler]
    return [([item for item in resources.values if item in group], users) for group, users in groups.items()]


class ResourcePool(Workers):
    """The workers that open ``lifespans`` and run ``handlers``. Without ``at_once``, there are up to ``slots``."""

    start_allowance_s = 10.0**9

    def __init__(
        self,
        me: str,
        grace: float,
        recycling: Recycling,
        slots: int,
        resources: Resources,
        lifespans: Sequence[Lifespan],
        handlers: Sequence[Handler],
        hooks: tuple[ThreadHook, ...],
    ) -> None:
        super().__init__(me, grace, recycling)
        self._resources, self._lifespans, self._hooks = resources, lifespans, hooks
        self.handlers = handlers
        count = min((item.at_once for item in lifespans if item.at_once), default=slots)
        self.turns = ResourceTurns(f"lifespan {', '.join(item.name for item in lifespans)}", count)
        self._loaded: set[Worker] = set()
        #: The number of calls that wait for a worker.
        self._wanted = 0
        self._error: Exception | None = None
        self._streaks = {handler.capability: FailureStreaks() for handler in handlers}

    @property
    def failure(self) -> Exception | None:
        """The error of the last load, if the pool has no worker."""
        return None if self._loaded else self._error

    async def load(self) -> None:
        """Start a worker, however long that takes. Raises ConfigError, WorkerDied or a lifespan's error."""
        # The next copy may need the memory of a worker that is still closing.
        for old in self._all - self._loaded:
            await asyncio.wait([old.ended], timeout=self._grace + EXIT_TIMEOUT_S)
            await old.end()
        worker, started = self._start(), time.monotonic()
        try:
            await self._load_into(worker)
        except BaseException:
            await worker.end()
            raise
        line = "agent=%s worker process %d has opened %s in %.1f s"
        _log.info(line, self.me, worker.pid, self.turns.name, time.monotonic() - started)
        self._error = None
        self._loaded.add(worker)
        worker.ended.add_done_callback(lambda _: self._on_exit(worker))
        self._keep_idle(worker, {}, "")
        self.turns.set_open(True)

    async def _load_into(self, worker: Worker) -> None:
        try:
            await worker.connect()
            for lifespan in self._lifespans:
                takes = self._numbered(self._resources.needs[lifespan])
                worker.send({"do": "open", "where": place(lifespan.function), "resources": takes})
                with log_if_slow(f"agent={self.me} is waiting for a worker process: its lifespan {lifespan.name}"):
                    unpacked(*await worker.receive())
            for handler in self.handlers:
                takes = self._numbered(self._resources.binding(handler).arguments)
                hooks = self._hooks if handler.blocks else ()
                await worker.load(replace(handler, thread_hooks=hooks), key_of(handler), takes)
        except WorkerGone as gone:
            raise WorkerDied(self._cause(gone.code, "opening")) from None
        except Unfit as error:
            raise ConfigError(str(error)) from None

    def _numbered(self, parameters: Mapping[str, Lifespan]) -> dict[str, int]:
        return {name: self._lifespans.index(lifespan) for name, lifespan in parameters.items()}

    def _cause(self, code: int | None, doing: str) -> str:
        cause = how_it_ended(code, replace(self.handlers[0], memory=None))
        return cause.replace("its process", "a worker process").replace(
            "running this task", f"{doing} {self.turns.name}"
        )

    async def keep_loaded(self) -> None:
        """Replace the last worker when it exits, and add one whenever a call with a turn finds none idle."""
        pause = MIN_BACKOFF_S
        while True:
            while self._wanted <= len(self._idle) and (self._loaded or self.turns.draining):
                await self._next_change()
            try:
                await self.load()
                pause = MIN_BACKOFF_S
            except Exception as error:
                self._error = error
                line = "agent=%s cannot open %s, and tries again in %.0f s: %s"
                _log.error(line, self.me, self.turns.name, pause, error_text(error), exc_info=exc_info(error))
                await asyncio.sleep(pause)
                pause = min(MAX_BACKOFF_S, 2 * pause)

    async def _next_change(self) -> None:
        self._changed.clear()
        await self._changed.wait()

    async def _ready(self, handler: Handler, key: str, *, fresh: bool) -> Worker:
        if not self._idle:
            self._wanted += 1
            self._changed.set()
            try:
                while not self._idle:
                    await self._next_change()
            finally:
                self._wanted -= 1
        return self._idle.pop()

    def _release(self, worker: Worker, handler: Handler, key: str, head: Mapping[str, Any], tasks: list[str]) -> None:
        streaks, end = self._streaks[handler.capability], head.get("batch_end", head["end"])
        # Outcomes such as Reject, Retry, an invalid payload or an invalid ballot neither extend nor end a streak.
        if end == "done":
            streaks.succeeded(worker)
        elif end == "raised" and head.get("name") != InvalidVote.__name__ and (calls := streaks.failed(worker, tasks)):
            line = "agent=%s replacing worker process %d: %d calls of %s in a row have failed, so %s may be broken"
            _log.warning(line, self.me, worker.pid, calls, handler.capability, self.turns.name)
            head = {**head, "last": True}
        super()._release(worker, handler, key, head, tasks)
        if head["last"]:
            self._forget(worker)

    def _keep_idle(self, worker: Worker, head: Mapping[str, Any], only: str) -> None:
        if worker in self._loaded:
            self._idle.append(worker)
            self._changed.set()

    def _on_exit(self, worker: Worker) -> None:
        if worker in self._idle:
            self._idle.remove(worker)
            worker.close()
            _log.warning("agent=%s %s", self.me, self._cause(worker.ended.result(), "holding"))
        elif not self.turns.draining:
            _log.info(
                "agent=%s worker process %d of %s has ended with its last call", self.me, worker.pid, self.turns.name
            )
        self._forget(worker)

    def _forget(self, worker: Worker) -> None:
        self._loaded.discard(worker)
        for streaks in self._streaks.values():
            streaks.forget(worker)
        self._changed.set()
        self.turns.set_open(bool(self._loaded))
