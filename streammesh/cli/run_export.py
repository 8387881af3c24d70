"""`run export`: prints runs in the archive's format."""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from typing import Any

import click

from streammesh.cli.exit_codes import Ended
from streammesh.cli.output import Output
from streammesh.cli.run_filters import search_of
from streammesh.client.mesh import Mesh
from streammesh.errors import InvalidPayload, RunNotFound
from streammesh.inspection.list_filters import states_of
from streammesh.runs.record import RunRecord, RunState

#: Escaping these keeps the output independent of the locale, and safe for a terminal.
_NOT_ASCII = re.compile(r"[^\x00-\x7e]+")


async def matching_ids(mesh: Mesh, *, states: tuple[str, ...], **filters: Any) -> list[str]:
    """Return the IDs of the runs that match the filters, newest first."""
    pages = mesh.runlist.every(states_of(states or None, RunState), **await search_of(mesh, filters))
    return [head.id async for page in pages for head in page]


async def export_runs(mesh: Mesh, out: Output, ids: Sequence[str], *, listed: bool) -> None:
    """Print the runs. ``listed`` runs are skipped if they have expired. Raises Ended if a large value is missing."""
    problems: list[InvalidPayload] = []

    async def inline(text: str) -> str:
        try:
            return await mesh.journal.values.inline(text)
        except InvalidPayload as error:
            problems.append(error)
            raise

    exported = 0
    for id in ids:
        try:
            run = await mesh.journal.copy(id)
        except RunNotFound:
            if listed:
                continue
            raise
        # The marker describes this read, not the run.
        fields = {name: text for name, text in run.head.fields.items() if name != "from_archive"}
        run = run._replace(head=RunRecord(id, fields))
        text = b"".join((await run.inlined(inline)).lines()).decode(errors="surrogateescape")
        click.echo(_NOT_ASCII.sub(lambda found: json.dumps(found[0])[1:-1], text), nl=False)
        exported += 1
    out.note(f"{exported} exported")
    if problems:
        raise Ended(f"the export has references in place of large values that cannot be read: {problems[0]}", 1)
