"""Blocking calls in a thread of their own."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import TypeVar

_Result = TypeVar("_Result")


async def in_own_thread(function: Callable[[], _Result]) -> _Result:
    """Run ``function`` in a thread of its own: those of `asyncio.to_thread` may all be in use by handlers, for ever."""
    loop = asyncio.get_running_loop()
    done: asyncio.Future[_Result] = loop.create_future()

    def tell(result: _Result | None, error: BaseException | None) -> None:
        if not done.done():
            done.set_exception(error) if error is not None else done.set_result(result)  # type: ignore[arg-type]

    def work() -> None:
        try:
            outcome: tuple[_Result | None, BaseException | None] = function(), None
        except BaseException as error:
            outcome = None, error
        with suppress(RuntimeError):
            # The loop may be closed: nobody waits any more.
            loop.call_soon_threadsafe(tell, *outcome)

    threading.Thread(target=work, daemon=True).start()
    return await done
