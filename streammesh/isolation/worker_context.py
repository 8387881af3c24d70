"""The TaskContext in a worker process, which sends chunks and progress to the agent."""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable, Mapping
from typing import Any, cast

from streammesh.errors import ConfigError
from streammesh.handlers.context import AtOnce, TaskContext
from streammesh.serialization import codec
from streammesh.text.printable import logger
from streammesh.wire.error_text import error_text
from streammesh.wire.lineage import Lineage

_log = logger("streammesh.agent")

Send = Callable[[socket.socket, Mapping[str, Any], bytes], None]


class Outlet:
    """Sends one call's chunks, progress and token usage to the agent."""

    def __init__(self, connection: socket.socket, send: Send) -> None:
        self._socket = connection
        self._send = send
        #: The handler's threads may emit concurrently, even after the task has ended.
        self._lock = threading.Lock()
        self._open = True
        #: In a batch, the position of each task.
        self.positions: dict[TaskContext, int] = {}

    def give(self, context: TaskContext, chunk: bytes) -> None:
        """Send a chunk, blocking while the agent applies backpressure."""
        context.emitted += 1
        self._put(context, "chunk", chunk)

    async def drain(self, context: TaskContext) -> None:
        """Return immediately, because `give` already blocks."""

    def spend(self, context: TaskContext, limit: str, tokens: float) -> None:
        """Send token usage."""
        self._put(context, "spent", codec.encode([limit, tokens]))

    def report(self, context: TaskContext, value: Any) -> None:
        """Send a progress report."""
        try:
            body = codec.encode(value, what="progress")
        except BaseException as error:
            # Encoding the value can run user code, which may raise anything.
            _log.warning("task=%s progress not written: %s", context.id, error_text(error))
            return
        self._put(context, "progress", body)

    def _put(self, context: TaskContext, kind: str, body: bytes) -> None:
        with self._lock:
            if not self._open:
                return
            try:
                self._send(self._socket, {"end": kind, "item": self.positions.get(context)}, body)
            except OSError:
                raise ConfigError(
                    "the agent cannot be reached from a process that the handler has forked; call ctx.emit and "
                    "ctx.progress in the handler's own process"
                ) from None

    def close(self) -> None:
        """Discard anything that is sent after the task has ended."""
        with self._lock:
            self._open = False


class _NoMesh:
    """Replaces ``ctx.mesh``, because a worker process has no connection to the mesh."""

    def __getattr__(self, name: str) -> Any:
        raise ConfigError(
            f"ctx.mesh.{name} is unavailable, because a handler with isolation='process' has no connection to the "
            "mesh; open a connection with streammesh.sync.Mesh.connect(), or use another isolation mode"
        )


def described(context: TaskContext) -> dict[str, Any]:
    """Return the context fields that are sent to a worker."""
    return {
        "capability": context.capability,
        "attempt": context.attempt,
        "headers": dict(context.headers),
        "deadline": context.deadline,
        "correlation": context.correlation,
        "key": context.key,
        "deaths": context.deaths,
    }


def rebuilt(fields: Mapping[str, Any], id: str, failures: int, agent: str, outlet: Outlet) -> TaskContext:
    """Build the worker's context from the fields that `described` returned."""
    line = Lineage(fields["correlation"], id, agent=agent)
    return TaskContext(
        id,
        fields["capability"],
        fields["attempt"],
        failures,
        fields["headers"],
        fields["deadline"],
        fields["correlation"],
        cast(Any, _NoMesh()),
        cast(Any, AtOnce()),
        outlet.report,
        outlet,
        line,
        fields["key"],
        fields["deaths"],
    )
