"""Limits the open calls and streams of each caller."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

from streammesh.gateway.callers import Caller, request_of
from streammesh.gateway.problems import OverQuota
from streammesh.gateway.records import CallRecords
from streammesh.wire.option_checks import seconds, whole

#: The least time between two searches for a caller's abandoned calls. A search may read each of its open runs.
SEARCH_INTERVAL_S = 60.0


class CallerQuotas:
    """A call no longer counts once a question to its caller has been open for ``abandon_after`` seconds."""

    def __init__(self, records: CallRecords, max_calls: int, max_streams: int, abandon_after: float) -> None:
        self._records = records
        self._max_calls = whole(max_calls, "max_calls", least=1)
        self._max_streams = whole(max_streams, "max_streams", least=1)
        self._abandon_after = seconds(abandon_after, "abandon_after")
        self._streams: Counter[str] = Counter()
        self._searched_at: dict[str, float] = {}

    async def check_call(self, caller: Caller) -> None:
        """Raise OverQuota unless the caller may start another call."""
        owner, limit = caller.name, self._max_calls
        if not await self._records.has_open(owner, limit):
            return
        now, interval = time.monotonic(), min(SEARCH_INTERVAL_S, self._abandon_after)
        self._searched_at = {name: at for name, at in self._searched_at.items() if now - at < interval}
        if owner not in self._searched_at:
            self._searched_at[owner] = now
            await self._records.uncount_abandoned(owner, self._abandon_after, 2 * limit)
            if not await self._records.has_open(owner, limit):
                return
        raise _exceeded(caller, f"you have {limit} open calls, which is the limit; wait for one to end, or cancel one")

    @contextmanager
    def stream(self, caller: Caller) -> Iterator[None]:
        """Count a stream while it is open. Raises OverQuota."""
        if self._streams[caller.name] >= self._max_streams:
            raise _exceeded(caller, f"you have {self._max_streams} open streams, which is the limit; close one first")
        self._streams[caller.name] += 1
        try:
            yield
        finally:
            self._streams -= Counter([caller.name])


def _exceeded(caller: Caller, text: str) -> OverQuota:
    # MCP reports this error with the status 200.
    notes = request_of(caller).notes
    notes.over_quota, notes.problem = True, text
    return OverQuota(text)
