"""The check of journal packing for `streammesh doctor`."""

from __future__ import annotations

from streammesh.inspection.doctor.server_checks import Finding
from streammesh.inspection.overview import Overview
from streammesh.runs.packing.packer import Packer, reads_packed
from streammesh.store.store import Store
from streammesh.wire.keys import Keys


async def examine_packing(store: Store, keys: Keys, overview: Overview) -> list[Finding]:
    """Report whether journals are packed, and how to start it."""
    if not await Packer(store, keys).is_on():
        cure = "when all agents and clients run 0.6 or later, run streammesh packing on; first read its --help"
        return [Finding("packing", "note", "off, so succeeded runs need about twice the memory, or more", cure)]
    if not all(map(reads_packed, overview.agents)):
        cure = "upgrade those agents; for a rollback, run streammesh packing off"
        return [Finding("packing", "note", "paused, because agents before 0.6 cannot read packed journals", cure)]
    return [Finding("packing", "ok", "journals are packed an hour after their runs have succeeded")]
