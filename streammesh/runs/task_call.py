"""A call of a capability by a run: its payload and options, checked as by `Mesh.enqueue`."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime, timedelta
from typing import Any, Literal, NamedTuple

from streammesh.errors import InvalidPayload
from streammesh.serialization import codec
from streammesh.wire import option_checks
from streammesh.wire.deduplication import Debounce, Deduplication, Unique, deduplication
from streammesh.wire.keys import Keys
from streammesh.wire.limit_options import gate_pairs
from streammesh.wire.names import check_name
from streammesh.wire.option_checks import Priority
from streammesh.wire.times import moment


class TaskCall(NamedTuple):
    """``body`` is ``values`` as JSON; ``options`` and ``headers`` are pairs for the commit."""

    capability: str
    values: dict[str, Any]
    body: bytes
    lane: str
    to: str | None
    options: list[Any]
    headers: tuple[str, ...]


class TaskCalls(NamedTuple):
    """The calls of the run ``run``."""

    keys: Keys
    run: str

    def checked(
        self,
        capability: str,
        payload: Mapping[str, Any] | None = None,
        /,
        *,
        deadline: float | timedelta | datetime | None = None,
        priority: Priority = "normal",
        to: str | None = None,
        headers: Mapping[str, str] | None = None,
        emit_to: Literal["run"] | None = None,
        key: str | None = None,
        cost: float | None = None,
        unique: str | Unique | None = None,
        debounce: float | timedelta | Debounce | None = None,
        **fields: Any,
    ) -> TaskCall:
        """Sends nothing. Raises ConfigError, InvalidName, InvalidPayload, PayloadTooLarge."""
        values = codec.fields_of(codec.either(payload, fields))
        body = codec.encode(values)
        capability, lane = check_name(capability, "capability"), option_checks.priority_of(priority)
        options: list[Any] = []
        if unique is not None or debounce is not None:
            options += self._shared(deduplication(unique, debounce, capability, key, values), emit_to)
        if key is not None or cost is not None:
            options += gate_pairs(key, cost)
        if deadline is not None:
            options += ("deadline", moment(deadline, "deadline"))
        if lane != "normal":
            options += ("priority", lane)
        if emit_to is not None:
            options += ("emit_to", option_checks.one_of(emit_to, "emit_to", ("run",), error=InvalidPayload))
        sent = option_checks.sent_headers(headers)
        return TaskCall(
            capability, values, body, lane, None if to is None else option_checks.addressee(to), options, sent
        )

    def _shared(self, once: Deduplication, emit_to: str | None) -> tuple[str, ...]:
        """The pair of a task that is unique or debounced: other runs and clients may wait for the same one."""
        if emit_to is not None:
            raise InvalidPayload("emit_to= is for a task of this run alone; with unique= or debounce= others share it")
        if self.keys.shard_of(once.key) != self.keys.shard_of(self.run):
            raise InvalidPayload(
                f"the unique key {once.key!r} is in another shard of this mesh than this run, whose tasks live with "
                "it; wait for the task in a step: run.step(f), where f calls mesh.call(…, unique=…)"
            )
        return once.pair
