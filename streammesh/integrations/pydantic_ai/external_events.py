"""Delivers the framework's external events, such as deferred tool results, as signals."""

from __future__ import annotations

import typing
from collections.abc import Awaitable, Callable
from datetime import timedelta

from pydantic import JsonValue
from pydantic_ai import durable_exec, exceptions
from pydantic_ai.external_events import ExternalEventError, ExternalEventWaiter

from streammesh import current_run
from streammesh.integrations.pydantic_ai.steps import AgentStep


class SignalWaiter(ExternalEventWaiter):
    """Waits for a signal. The resume token is ``<run ID>/<signal name>``."""

    async def wait(
        self, name: str, *, ask: Callable[[str], Awaitable[JsonValue]], timeout: timedelta | None
    ) -> JsonValue:
        if (run := current_run()) is None:
            raise exceptions.UserError(
                f"cannot wait for the external event {name!r} here: only workflow code can wait for an external event, "
                "and tools run as steps, outside workflow code; move the wait into the workflow"
            )
        signal = f"event-{run.uuid().hex}"

        async def hand_over() -> JsonValue:
            with durable_exec.durable_unit_scope():
                return await ask(f"{run.id}/{signal}")

        answer = await AgentStep(run, "external_event", hand_over, has_state=False).result()
        try:
            return typing.cast(JsonValue, await run.signal(signal, timeout) if answer is None else answer)
        except TimeoutError:
            raise ExternalEventError(f"the external event {name!r} did not arrive within {timeout}") from None
