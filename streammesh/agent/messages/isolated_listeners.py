"""Runs a message handler or voter in the worker process that holds its resources."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count
from typing import Any

from streammesh.errors import WorkerDied
from streammesh.handlers.handler import Handler
from streammesh.handlers.lifespan import Binding
from streammesh.handlers.retry_delay import next_delay
from streammesh.handlers.role_handlers import direct_payload
from streammesh.isolation.resource_pool import UNWANTED_CALL_S, ResourcePool
from streammesh.messaging.message import Message
from streammesh.runtime.protected_tasks import unlisted
from streammesh.runtime.resource_use import NOT_STARTED
from streammesh.serialization import codec
from streammesh.voting.ballot import Ballot, Veto


@dataclass(frozen=True, slots=True)
class IsolatedListener:
    """Passes the messages or ballots that are addressed to this process to its role's ``handler``."""

    handler: Handler
    binding: Binding
    pool: ResourcePool
    _calls: set[asyncio.Task[Any]] = field(default_factory=set)

    async def answer(self, request: Message | Ballot) -> Any:
        """Return the function's reply. The handler's ``retries`` apply if its worker dies."""
        started = time.monotonic()
        for failures in count():
            try:
                reply = await self._attempt(request, is_first=not failures)
            except WorkerDied as error:
                if isinstance(next_delay(self.handler.policy, error, failures, time.monotonic() - started), str):
                    raise
            else:
                vetoes = isinstance(request, Ballot) and isinstance(reply, dict) and "veto" in reply
                return Veto(reply["veto"]) if vetoes else reply
        raise AssertionError

    async def _attempt(self, request: Message | Ballot, *, is_first: bool) -> Any:
        """Let a call that has its turn finish. Otherwise each sender that gives up would cost a load."""
        has_turn = asyncio.Event()
        call = unlisted(self._call(request, has_turn.set))
        self._calls.add(call)
        call.add_done_callback(self._forget)
        try:
            await asyncio.wait({call})
        except asyncio.CancelledError as error:
            if not has_turn.is_set():
                call.cancel()
                if is_first:
                    error.add_note(NOT_STARTED)
            elif self.handler.timeout is None:
                call.get_loop().call_later(UNWANTED_CALL_S, call.cancel)
            raise
        return call.result()

    def _forget(self, call: asyncio.Task[Any]) -> None:
        self._calls.discard(call)
        with suppress(asyncio.CancelledError):
            call.exception()

    async def _call(self, request: Message | Ballot, on_turn: Callable[[], None]) -> Any:
        handler, limit = self.handler, asyncio.timeout(None)
        id = request.id if isinstance(request, Message) else request.vote

        def begun(extra_s: float = 0.0) -> None:
            if handler.timeout is not None:
                limit.reschedule(asyncio.get_running_loop().time() + handler.timeout + extra_s)

        try:
            async with self.binding.use(), limit:
                on_turn()
                return codec.decode_own(await self.pool.run(handler, id, direct_payload(request), 0, 0.0, begun))
        except TimeoutError:
            if limit.expired():
                raise TimeoutError(f"{handler.declared.__name__} took longer than {handler.timeout:.3g} s") from None
            raise
