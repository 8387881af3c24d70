"""The check of journal packing for `streammesh doctor`."""

from __future__ import annotations

from streammesh.inspection.doctor.server_checks import Finding
from streammesh.runs.packing.packer import Packer
from streammesh.store.store import Store
from streammesh.text.commands import command_line
from streammesh.wire.keys import Keys


async def examine_packing(store: Store, keys: Keys) -> list[Finding]:
    """Report whether journals are packed, and how to start it."""
    if not await Packer(store, keys).is_on():
        cure = f"run {command_line('packing on')}; first read its --help"
        return [Finding("packing", "note", "off, so succeeded runs need about twice the memory, or more", cure)]
    return [Finding("packing", "ok", "journals are packed an hour after their runs have succeeded")]
