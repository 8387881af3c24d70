"""Tells the errors that a new process can fix from those that Redis or its data cause.

Only the former may stop an agent. All agents share Redis and its records, so the latter would stop every one of them.
"""

from __future__ import annotations

import asyncio

from streammesh.errors import ConfigError
from streammesh.wire.error_text import error_text

#: An agent stops after a loop has had this many faults in a row. With the backoff, that takes about 16 s.
MAX_FAULTS = 8


def is_process_fault(error: BaseException) -> bool:
    """Return whether no outage, reply or record explains ``error``. A bad record can cause a TypeError, for example."""
    if isinstance(error, BaseExceptionGroup):
        return all(map(is_process_fault, error.exceptions))
    if isinstance(error, RecursionError):
        # Deeply nested JSON causes this RuntimeError.
        return False
    return isinstance(error, RuntimeError | ImportError | NameError | SystemError) or not isinstance(error, Exception)


def must_propagate(error: BaseException) -> bool:
    """Return whether ``error`` ends the current task on purpose. A cancelled future also raises CancelledError."""
    if isinstance(error, Exception):
        return False
    if isinstance(error, GeneratorExit | KeyboardInterrupt | SystemExit):
        return True
    task = asyncio.current_task()
    return task is None or task.cancelling() > 0


async def check_timeouts() -> None:
    """Raise ConfigError if asyncio's timeouts, which the agent's timers need, do not work in this process."""
    try:
        async with asyncio.timeout(0):
            await asyncio.get_running_loop().create_future()
    except TimeoutError:
        pass
    except BaseException as error:
        if must_propagate(error):
            raise
        raise ConfigError(
            f"the agent cannot run timers, because asyncio.timeout() raises {error_text(error)} in this process; "
            "remove the library that patches asyncio or imports it twice. With ddtrace-run, set "
            "DD_UNLOAD_MODULES_FROM_SITECUSTOMIZE=0"
        ) from None
