"""Decides what happens to a script that a full server has refused. See `headroom` for the limits."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any, Literal
from weakref import WeakKeyDictionary

from streammesh.store.batcher import sent_alone
from streammesh.store.headroom import Headroom, Pressure
from streammesh.store.script_rules import scripts_with
from streammesh.wire.work_key import WorkAttempt, current_work, in_handler

#: Write unless the headroom is exhausted, or write in any case.
WhenFull = Literal["headroom", "write"]

_USES_HEADROOM, _BATCHED = scripts_with("headroom"), scripts_with("new batch")
_FOR_HANDLERS = scripts_with("headroom", "new work", "new batch")
#: The approximate bytes that Redis needs to store an argument, apart from its content.
_ARGUMENT_BYTES = 100
RETRY_INTERVAL_S = 0.5

#: The bytes that each attempt has added under high pressure.
_added: WeakKeyDictionary[WorkAttempt, int] = WeakKeyDictionary()


async def may_write(
    headroom: Headroom, script: str, args: Sequence[Any], when_full: WhenFull | None, *, alone: bool
) -> bool | None:
    """Return whether ``script`` may run past the limit. None means that a handler has waited and must try again.

    ``when_full`` overrides the script's default, and ``alone`` means that the call is known not to be a batch.
    """
    if when_full == "write":
        return True
    size = sum(len(arg) + _ARGUMENT_BYTES for arg in args if isinstance(arg, str | bytes))
    if when_full == "headroom" or script in _USES_HEADROOM:
        usage = await headroom.measure()
        if usage.pressure < Pressure.EXHAUSTED:
            usage.add(size)
            return True
    shared = script in _BATCHED and not (alone or sent_alone.get())
    if shared or not in_handler() or script not in _FOR_HANDLERS:
        return False
    if await _admit_handler(headroom, size):
        return True
    await asyncio.sleep(RETRY_INTERVAL_S)
    return None


async def _admit_handler(headroom: Headroom, size: int) -> bool:
    """Stop a handler that keeps adding work while there is still room to run that work."""
    usage, work = await headroom.measure(), current_work.get()
    if usage.pressure == Pressure.EXHAUSTED:
        return False
    if usage.pressure == Pressure.HIGH and isinstance(work, WorkAttempt):
        if _added.get(work, 0) > usage.allowance:
            return False
        _added[work] = _added.get(work, 0) + size
    usage.add(size)
    return True
