"""The payloads of one call that enqueues many tasks, shared out among round trips."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from itertools import islice
from typing import Any

from streammesh.errors import InvalidName, InvalidPayload, MeshError, PayloadError
from streammesh.serialization import codec
from streammesh.wire.names import check_id
from streammesh.wire.option_checks import ids_in_order, length, several


def batches(
    payloads: Iterable[Mapping[str, Any] | PayloadError], ids: Iterable[str] | None, new_id: Callable[[], str]
) -> Iterator[list[tuple[str, bytes] | MeshError]]:
    """(id, payload as JSON) of many tasks, as many together as one round trip may have; an error stands in the place of
    a bad id or payload. ``new_id`` makes the ids that are not given. Raises InvalidPayload where there is not one id
    for each payload; and the error of ``payloads`` itself, with a note, after all that came before it."""
    named = iter(ids_in_order(ids)) if ids is not None else None
    raised: list[Exception] = []
    source = _until_error(several(payloads, "payloads", error=InvalidPayload), raised)
    names, bodies, sent, good = length(ids), length(payloads), 0, 0
    if names is not None and bodies is not None and names != bodies:
        raise InvalidPayload(f"{names} ids are given for {bodies} payloads; give one id for each; nothing was sent")
    while True:
        batch: list[tuple[str, bytes] | MeshError] = []
        size = 0
        for payload in islice(source, 1000):
            try:
                id = new_id() if named is None else next(named)
            except StopIteration:
                said = f"fewer ids than payloads were given, and {sent} tasks are enqueued; give one id for each"
                raise InvalidPayload(said) from None
            try:
                if isinstance(payload, PayloadError):
                    raise payload
                body = codec.encode(codec.fields_of(payload))
                batch.append((id if named is None else check_id(id, "task id"), body))
            except (InvalidName, PayloadError) as error:
                # Its frames would keep the payload.
                error.__context__ = None
                batch.append(error.with_traceback(None))
                continue
            size += len(body)
            if size > 4 * 1024 * 1024:
                break
        if not batch:
            break
        yield batch
        sent += len(batch)
        good += sum(type(one) is tuple for one in batch)
    if raised:
        with suppress(Exception):
            raised[0].add_note(f"{good} of the {sent} payloads before this error are enqueued")
        raise raised.pop()
    if names is not None and names > sent:
        raise InvalidPayload(
            f"{names} ids are given for {sent} payloads, which came one by one and are enqueued; give one id for each"
        )


def _until_error(payloads: Iterable[Any], raised: list[Exception]) -> Iterator[Any]:
    try:
        # Not `yield from`, which would close the caller's generator or file when this one is dropped.
        for payload in payloads:  # noqa: UP028
            yield payload
    except Exception as error:
        raised.append(error)
