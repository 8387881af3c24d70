"""The TaskContext of a handler in a process of its own: chunks and progress go to the agent, which writes them."""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable, Mapping
from typing import Any, cast

from streammesh.errors import ConfigError
from streammesh.handlers.context import AtOnce, TaskContext
from streammesh.serialization import codec
from streammesh.wire.error_text import error_text
from streammesh.wire.lineage import Lineage
from streammesh.wire.printable import logger

_log = logger("streammesh.agent")

Send = Callable[[socket.socket, Mapping[str, Any], bytes], None]


class Outlet:
    """Takes the chunks and the progress of one task to the agent, until the task has ended."""

    def __init__(self, line: socket.socket, send: Send) -> None:
        self._line = line
        self._send = send
        #: Threads of the handler may give out chunks side by side, and a thread that it has left behind after its end.
        self._lock = threading.Lock()
        self._open = True

    def give(self, context: TaskContext, chunk: bytes) -> None:
        """Send a chunk; it waits where the agent takes no more for now."""
        context.emitted += 1
        self._put("chunk", chunk)

    async def drain(self, context: TaskContext) -> None:
        """`give` has waited already."""

    def spend(self, context: TaskContext, limit: str, tokens: float) -> None:
        """Send the tokens."""
        self._put("spent", codec.encode([limit, tokens]))

    def report(self, context: TaskContext, value: Any) -> None:
        """Send the progress."""
        try:
            body = codec.encode(value, what="progress")
        except BaseException as error:
            # Also errors of the user's code, which may run while a value is encoded.
            _log.warning("task=%s progress not written: %s", context.id, error_text(error))
            return
        self._put("progress", body)

    def _put(self, kind: str, body: bytes) -> None:
        with self._lock:
            if not self._open:
                return
            try:
                self._send(self._line, {"end": kind}, body)
            except OSError:
                raise ConfigError(
                    "the agent cannot be reached from here: call ctx.emit and ctx.progress in the process of the "
                    "handler, not in a fork of it"
                ) from None

    def close(self) -> None:
        """The task has ended: nothing more is sent for it."""
        with self._lock:
            self._open = False


class _Nowhere:
    """Stands for the mesh, to which a process of a handler has no connection."""

    def __getattr__(self, name: str) -> Any:
        raise ConfigError(
            f"ctx.mesh.{name}: a handler with isolation='process' has no connection to the mesh; let the agent's "
            "process do that, or open one with streammesh.sync.Mesh.connect()"
        )


def described(context: TaskContext) -> dict[str, Any]:
    """The fields of a context that travel to the process."""
    return {
        "capability": context.capability,
        "attempt": context.attempt,
        "headers": dict(context.headers),
        "deadline": context.deadline,
        "correlation": context.correlation,
        "key": context.key,
        "deaths": context.deaths,
    }


def rebuilt(said: Mapping[str, Any], id: str, failures: int, agent: str, outlet: Outlet) -> TaskContext:
    """The context in the process."""
    line = Lineage(said["correlation"], id, agent=agent)
    return TaskContext(
        id,
        said["capability"],
        said["attempt"],
        failures,
        said["headers"],
        said["deadline"],
        said["correlation"],
        cast(Any, _Nowhere()),
        cast(Any, AtOnce()),
        outlet.report,
        outlet,
        line,
        said["key"],
        said["deaths"],
    )
