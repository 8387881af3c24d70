"""Signals, as a workflow waits for them: `Run.signal`."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext
from datetime import timedelta
from typing import Any

from streammesh.declarations.signature import asked_shape
from streammesh.errors import InvalidPayload
from streammesh.runs.engine.execution import Execution
from streammesh.runs.engine.typed_journal_values import fitted
from streammesh.wire import option_checks
from streammesh.wire.text_checks import check_text


async def next_signal(execution: Execution, name: str, timeout: float | timedelta | None, as_type: Any) -> Any:
    """Wait for the next signal of that name whose payload fits; see `Run.signal`."""
    name = check_text(name, "the name of a signal")
    if timeout is not None:
        timeout = option_checks.seconds_left(timeout, "timeout", error=InvalidPayload)
    shape = asked_shape(as_type, f"the payload of signal {name!r}") if as_type is not None else None
    async with asyncio.timeout(timeout) if timeout is not None else nullcontext():
        while True:
            payload = await execution.signal(name)
            execution.loop.scope.next_path(name[:64], "signal/")
            try:
                return payload if shape is None else fitted(execution, shape.build, payload, InvalidPayload)
            except InvalidPayload as error:
                if not execution.typed:
                    # An agent of before may have raised it, and the code gone on from there.
                    raise
                told = f"a signal {name!r} is left out, its payload does not fit: {error}"
                execution.loop.call_exception_handler({"message": told})
