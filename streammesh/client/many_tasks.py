"""Options and waits of calls that are about many tasks at once."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterable, Mapping
from datetime import datetime, timedelta
from typing import Any, TypedDict

from streammesh.errors import ConfigError, InvalidName, InvalidPayload, MeshError, PayloadError, RunError, TaskError
from streammesh.runs.step_arguments.argument_copies import as_drawn
from streammesh.runtime.protected_tasks import behind
from streammesh.wire.limit_options import TaskKey
from streammesh.wire.option_checks import Priority, ids_in_order, several

Payloads = Iterable[Mapping[str, Any]]


class ManyOptions(TypedDict, total=False):
    """The options of `Mesh.enqueue_many`, each as in `Mesh.enqueue`; ``ids``: one for each payload."""

    ids: Iterable[str] | None
    deadline: float | timedelta | datetime | None
    priority: Priority
    headers: Mapping[str, str] | None
    key: TaskKey | None
    cost: float | None
    delay: float | timedelta | None
    at: datetime | None
    to: str | None
    durability: str | None


class MapOptions(ManyOptions, total=False):
    """The options of `Mesh.map`, beside ``raising``."""

    limit: int
    ordered: bool


def with_ids(inputs: Iterable[Any], ids: Iterable[str] | None) -> list[tuple[Any, str | None]]:
    """Each input with its id. Raises InvalidPayload where there is not one id for each."""
    each = list(as_drawn(several(inputs, "inputs", error=InvalidPayload)))
    names = [None] * len(each) if ids is None else list(ids_in_order(ids))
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
        if not hasattr(one, "result") and not isinstance(one, MeshError):
            raise ConfigError(
                f"results takes the handles of tasks and runs, and got {one!r:.80}; "
                + ("write await before the call" if hasattr(one, "__await__") else "for an id there is mesh.task(id)")
            )
    waiting = [behind(_outcome(one, timeout)) for one in handles]
    found: list[Any] = []
    try:
        for one in waiting:
            found.append(await one)
            if raising and isinstance(found[-1], MeshError):
                raise found[-1]
    finally:
        for one in waiting:
            one.cancel()
    return found


async def _outcome(handle: Any, timeout: float | timedelta | None) -> Any:
    try:
        return handle if isinstance(handle, MeshError) else await handle.result(timeout)
    except (TaskError, RunError, InvalidPayload) as error:
        return error


def built_or_error(built: Callable[[Any], Any] | None, result: Any) -> Any:
    """The result as its function declares it, or the error of this one result."""
    try:
        return result if built is None or isinstance(result, MeshError) else built(result)
    except InvalidPayload as error:
        return error


def all_sent(verdicts: list[Any]) -> list[Any]:
    """The verdicts of `Tasks.enqueue_many`. Raises the error of the first bad payload or id among them: few scripts
    look at each verdict."""
    refused = {at: one for at, one in enumerate(verdicts) if isinstance(one, PayloadError | InvalidName)}
    if not refused:
        return verdicts
    at, first = next(iter(refused.items()))
    more = f"it and {len(refused) - 1} more (see .refused) are" if len(refused) > 1 else "it is"
    others = len(verdicts) - len(refused)
    error = type(first)(f"payload {at} (counted from 0): {first}; {more} not enqueued, the {others} others are")
    error.refused = refused
    raise error
