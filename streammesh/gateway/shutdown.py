"""Tells a gateway that its ASGI server has begun to stop.

ASGI has no such event. A server ends the lifespan only after all requests have ended, and streams wait for that end.
"""

from __future__ import annotations

import asyncio
import signal
import threading
from collections.abc import Callable, Coroutine, Iterator
from contextlib import ExitStack, contextmanager
from types import FrameType, MethodType
from typing import Any

Prepare = Callable[[], Coroutine[Any, Any, None]]


@contextmanager
def before_server_stops(prepare: Prepare) -> Iterator[None]:
    """On SIGTERM or SIGINT, await ``prepare()`` and then call the server's own signal handler.

    The order matters, because the SDKs cut off their responses as soon as they see that the server is stopping.
    """
    with ExitStack() as stack:
        if threading.current_thread() is threading.main_thread():
            for number in (signal.SIGTERM, signal.SIGINT):
                handler = signal.getsignal(number)
                if callable(handler) and handler is not signal.default_int_handler:
                    stack.enter_context(_preceding(number, handler, prepare))
        yield


@contextmanager
def _preceding(number: int, handler: Callable[[int, FrameType | None], Any], prepare: Prepare) -> Iterator[None]:
    loop, armed = asyncio.get_running_loop(), True
    preparing: list[asyncio.Task[None]] = []

    def start() -> None:
        preparing.append(loop.create_task(prepare()))
        preparing[0].add_done_callback(lambda _: handler(number, None))

    def on_signal(_: object, number: int, frame: FrameType | None) -> None:
        nonlocal armed
        if armed and loop.is_running():
            armed = False
            loop.call_soon_threadsafe(start)
        else:
            handler(number, frame)

    # sse-starlette finds the server through the handler's `__self__`, and the application's own streams rely on that.
    installed = MethodType(on_signal, getattr(handler, "__self__", None) or handler)
    signal.signal(number, installed)
    try:
        yield
    finally:
        armed = False
        if signal.getsignal(number) is installed:
            signal.signal(number, handler)
