"""Options and waits of calls that are about many tasks at once."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Iterable, Mapping
from datetime import datetime, timedelta
from typing import Any, NoReturn, TypedDict

from streammesh.errors import ConfigError, InvalidPayload, MeshError, PayloadConflict, RunError, TaskError
from streammesh.functions.argument_copies import as_drawn
from streammesh.functions.protected_tasks import behind
from streammesh.wire.option_checks import Priority, several

__all__ = ["ManyOptions", "MapOptions", "Payloads", "made_or_refused", "results_of", "with_ids"]

Payloads = Iterable[Mapping[str, Any]]


class _Shared(TypedDict, total=False):
    """Options of many tasks, each as in `Mesh.enqueue`; ``ids``: one for each payload."""

    ids: Iterable[str] | None
    deadline: float | timedelta | datetime | None
    priority: Priority
    headers: Mapping[str, str] | None
    key: str | None
    cost: float | None


class MapOptions(_Shared, total=False):
    """The options of `Mesh.map`, beside ``raising``."""

    limit: int
    ordered: bool


class ManyOptions(_Shared, total=False):
    """The options of `Mesh.enqueue_many`."""

    delay: float | timedelta | None
    at: datetime | None
    to: str | None
    durability: str | None


def with_ids(inputs: Iterable[Any], ids: Iterable[str] | None) -> list[tuple[Any, str | None]]:
    """Each input with its id. Raises InvalidPayload where there is not one id for each."""
    each = list(as_drawn(several(inputs, "inputs", error=InvalidPayload)))
    names = [None] * len(each) if ids is None else list(several(ids, "ids", error=InvalidPayload))
    if len(names) != len(each):
        raise InvalidPayload(f"{len(names)} ids are given for {len(each)} inputs; give one id for each")
    return list(zip(each, names, strict=True))


async def made_or_refused(starts: Iterable[Coroutine[Any, Any, Any]]) -> list[Any]:
    """The result of each start, or the MeshError that it raises; any other error is raised."""
    found = await asyncio.gather(*map(behind, starts), return_exceptions=True)
    for error in found:
        if isinstance(error, BaseException) and not isinstance(error, MeshError):
            raise error
    return found


async def results_of(tasks: Iterable[Any], timeout: float | timedelta | None, *, raising: bool) -> list[Any]:
    """The results of tasks and runs, as `Mesh.results` gives them."""
    handles = list(tasks)
    for one in handles:
        if not hasattr(one, "result") and not isinstance(one, PayloadConflict):
            raise ConfigError(
                f"results takes the handles of tasks and runs, and got {one!r:.80}; "
                + ("write await before the call" if hasattr(one, "__await__") else "for an id there is mesh.task(id)")
            )
    waiting = [behind(_refused(one) if isinstance(one, PayloadConflict) else one.result(timeout)) for one in handles]
    found: list[Any] = []
    try:
        for one in waiting:
            try:
                found.append(await one)
            except (TaskError, RunError, PayloadConflict) as error:
                if raising:
                    raise
                found.append(error)
    finally:
        for one in waiting:
            one.cancel()
    return found


async def _refused(error: PayloadConflict) -> NoReturn:
    raise error
