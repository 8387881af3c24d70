"""Removes the schedules that have an erasure's headers. They hold the customer's input, and would start more work."""

from __future__ import annotations

import json

from streammesh.erasure.selection import Selection
from streammesh.scheduling.record import ScheduleRecord
from streammesh.scheduling.schedules import Schedules
from streammesh.store.long_change import LongChange
from streammesh.store.store import Store
from streammesh.text.commands import command_line
from streammesh.wire.keys import Keys


class ErasedSchedules:
    """The schedules of one erasure. A declared schedule stays, because its agent would create it again."""

    def __init__(self, store: Store, keys: Keys, selection: Selection) -> None:
        self._schedules = Schedules(store, keys)
        self._keys = keys
        self._selection = selection
        #: The schedules that `find` would remove, or that `remove` has removed.
        self.names: list[str] = []
        self.warnings: list[str] = []

    async def find(self) -> None:
        """Look for the matching schedules. This only reads."""
        self.names = [record.name for record in await self._removable()]

    async def remove(self, change: LongChange) -> None:
        """Remove the schedules that match now. One that changes after it was read is checked again."""
        self.names, changed = [], True
        while changed:
            changed = False
            for record in await self._removable():
                keys = [self._keys.prefix(self._keys.shard_of(record.name))]
                args = [record.name, "remove", "an erasure", record.fields.get("revision", "")]
                reply = await change.run("schedule_act", keys, args, when_full="write")
                changed |= reply == "stale"
                # A call that was repeated after a lost reply finds the schedule missing.
                self.names += [] if reply == "stale" else [record.name]

    async def _removable(self) -> list[ScheduleRecord]:
        found, self.warnings = [], []
        for record in await self._schedules.all() if self._selection.header else ():
            matches, cure = self._matches(record), f"run: {command_line('schedule rm', record.name)}"
            if matches is None:
                self.warnings.append(
                    f"schedule {record.name} was kept, because it cannot be read; to remove it, {cure}"
                )
            elif matches and "declared" in record.fields:
                self.warnings.append(
                    f"schedule {record.name} was kept, because agent {record.fields['declared']} declared it; delete "
                    f"it from that agent's code, then {cure}"
                )
            elif matches:
                found.append(record)
        return found

    def _matches(self, record: ScheduleRecord) -> bool | None:
        """Return None if the headers are unknown."""
        try:
            headers = json.loads(record.fields.get("headers", "{}"))
        except ValueError:
            return None
        if record.state == "unreadable" or not isinstance(headers, dict):
            return None
        return bool(self._selection.verdict({f"header.{name}": value for name, value in headers.items()}))
