"""Asks the relays of each SQL outbox to delete the waiting and the kept rows of an erasure."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping

from streammesh.erasure.selection import Selection
from streammesh.erasure.shared_work import SharedWork
from streammesh.inspection.outbox_reports import STALE_S, OutboxStatus, read_outboxes
from streammesh.inspection.outbox_requests import ask
from streammesh.store.store import Store
from streammesh.text.commands import command_line
from streammesh.wire.keys import Keys
from streammesh.wire.sent_rows import header_digest, target_digest

#: How long an erasure waits for a relay that has reported recently, and how long if the mesh has no agent.
ANSWER_S, NO_AGENT_S = 15.0, 2.0


class OutboxRows:
    """The part of one erasure that concerns SQL outboxes."""

    def __init__(self, store: Store, keys: Keys, selection: Selection, shared: SharedWork) -> None:
        self._store, self._keys, self._selection, self._shared = store, keys, selection, shared
        self._outboxes: list[OutboxStatus] = []
        self.deleted = 0
        #: The names of the waiting rows that stay because their writer is unknown.
        self.kept: set[str] = set()
        #: By outbox, why its rows may remain.
        self.warnings: dict[str, str] = {}

    async def find(self, now_ms: int) -> None:
        """Find the outboxes. Their rows are unknown until `delete`."""
        self._outboxes = await read_outboxes(self._store, self._keys, now_ms)
        for name in (outbox.report.name for outbox in self._outboxes):
            self.warnings[name] = f"the matching rows of the SQL outbox {name} are not counted, but are erased too"

    async def delete(self, runs: Collection[str]) -> None:
        """Delete the selected rows, and the signals to the erased ``runs``. A request holds only digests."""
        if not self._outboxes:
            return
        ids, selection = sorted(runs), self._selection
        # If a run still has such an ID, it is another customer's.
        exist = await self._store.commands([("EXISTS", self._keys.run(id)) for id in ids])
        request = {
            "action": "erase",
            "headers": [header_digest(name.removeprefix("header."), value) for name, value in selection.header.items()],
            "targets": [target_digest("run", id) for id in selection.runs]
            + [target_digest("task", id) for id in selection.tasks],
            "runs": [target_digest("run", id) for id, exists in zip(ids, exist, strict=True) if not exists],
        }
        if self._shared.was_joined:
            request["own"] = [target_digest("task", id) for id in self._shared.own]
            request["spared"] = [target_digest(kind, id) for id in self._shared.spared for kind in ("task", "run")]
        wait_s = ANSWER_S if await self._store.command("ZCARD", self._keys.agents) else NO_AGENT_S
        await asyncio.gather(*(self._ask(outbox, request, wait_s) for outbox in self._outboxes))

    async def _ask(self, outbox: OutboxStatus, request: Mapping[str, object], wait_s: float) -> None:
        name = outbox.report.name
        answer = await ask(self._store, self._keys, name, request, wait_s if outbox.silent_s <= STALE_S else 0)
        if answer is None:
            self.warnings[name] = (
                f"rows may remain in the SQL outbox {name}, because no relay has answered. The next relay of this "
                "release deletes them before it sends any; erase again to confirm that. If the outbox is retired, run "
                f"`{command_line('outbox forget', name)}`"
            )
        elif "error" in answer:
            self.warnings[name] = (
                f"rows may remain in the SQL outbox {name}: {answer['error']}; fix that and erase again"
            )
        else:
            self.deleted += answer["rows"]
            self.kept.update(f"outbox row {id}" for id in answer.get("kept", ()))
            self.warnings.pop(name, None)
