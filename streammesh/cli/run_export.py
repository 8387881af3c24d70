"""`run export` and `run history --json`, which print whole runs without holding them in memory."""

from __future__ import annotations

import json
import re
from collections.abc import AsyncIterator, Mapping
from functools import partial
from tempfile import SpooledTemporaryFile
from typing import Any

import click

from streammesh.cli.archive_search import archived_runs
from streammesh.cli.exit_codes import Ended
from streammesh.cli.output import Output
from streammesh.cli.run_filters import search_of
from streammesh.client.mesh import Mesh
from streammesh.errors import Forbidden, MeshError, RunNotFound, StorageUnavailable, StoreUnavailable
from streammesh.inspection.list_filters import states_of
from streammesh.runs.archive.file_format import StreamedRun
from streammesh.runs.archive.run_writer import RunLines, decoded
from streammesh.runs.engine.journal_records import read_record, untyped
from streammesh.runs.record import RunState, replay_facts
from streammesh.runs.run_store import JournalChanged
from streammesh.store.storage.value_chunks import UnreadableValue
from streammesh.text.printable import json_text

#: Escaping these keeps the output independent of the locale, and safe for a terminal.
_NOT_ASCII = re.compile(r"[^\x00-\x7e]+")
#: More output than this is collected in a temporary file.
_BUFFER_CHARACTERS = 4 * 1024 * 1024


class Export:
    """Prints runs in the archive's format. A run that cannot be read is reported, and the export continues."""

    def __init__(self, mesh: Mesh, out: Output) -> None:
        self._mesh = mesh
        self._out = out
        #: The ID, life and end time of each printed run.
        self._printed: set[tuple[str, str, str | None]] = set()
        self._failed = 0

    async def named(self, ids: tuple[str, ...], key: str = "") -> None:
        """Print the runs with these IDs, or the archived ``key`` of one. Raises the first error of a run."""
        errors = [error for id in ids if (error := await self._run(id, key, reported=len(ids) > 1))]
        self._finish(errors[0] if errors else None)

    async def matching(self, filters: Mapping[str, Any], *, include_archive: bool) -> None:
        """Print the runs that match the filters, newest first. Runs that only the archive has follow the others."""
        mesh = self._mesh
        pages = mesh.runlist.every(states_of(filters["states"] or None, RunState), **await search_of(mesh, filters))
        ids = [head.id async for page in pages for head in page]
        # A run that leaves Redis between the two searches is found by the second.
        archived, self._failed = await archived_runs(mesh, self._out, filters) if include_archive else ([], 0)
        for id in ids:
            await self._run(id, listed=True)
        for run in archived:
            if (run.head.id, run.life, run.head.fields.get("finished_at")) not in self._printed:
                await self._run(run.head.id, run.key, listed=True)
        if not include_archive and (mesh.store.external or await mesh.store.look("EXISTS", mesh.keys.archive_state())):
            self._out.warn("runs that are only in the archive were not exported; add --include-archive")
        self._finish()

    def _finish(self, error: MeshError | None = None) -> None:
        self._out.note(f"{len(self._printed)} exported")
        if error:
            raise error
        if self._failed:
            raise Ended(f"{self._failed} {'run' if self._failed == 1 else 'runs'} could not be exported completely", 1)

    async def _run(self, id: str, key: str = "", *, listed: bool = False, reported: bool = True) -> MeshError | None:
        """Print one run, or return why it cannot be read. A ``listed`` run may have expired since."""
        lines = RunLines(self._mesh.store, self._mesh.keys, self._mesh.store.external)
        try:
            while not await self._attempt(id, key, lines):
                continue
        except MeshError as error:
            if isinstance(error, Forbidden | StoreUnavailable) and not isinstance(error, StorageUnavailable):
                raise
            if listed and isinstance(error, RunNotFound):
                return None
            self._failed += 1
            if reported:
                self._out.warn(f"run {id} was not exported: {error}")
            return error
        for problem in lines.unreadable.values():
            self._out.warn(f"run {id} has a reference in place of a value: {problem}")
        self._failed += bool(lines.unreadable)
        return None

    async def _attempt(self, id: str, key: str, lines: RunLines) -> bool:
        """Print a run. Return False if a corrupt value was found, which the next attempt omits."""
        try:
            await self._mesh.journal.stream(id, partial(self._print, lines), key=key, result=True)
        except UnreadableValue:
            return False
        return True

    async def _print(self, lines: RunLines, run: StreamedRun) -> None:
        known = dict(lines.unreadable)
        try:
            await _print_if_complete(_as_ascii(text) async for text in decoded(lines.of(run)))
        except JournalChanged:
            # The values of the earlier journal no longer matter.
            lines.unreadable = known
            raise
        self._printed.add((run.head.id, run.life, run.head.fields.get("finished_at")))


async def print_journal(mesh: Mesh, id: str, key: str = "") -> None:
    """Print a run's journal records with their large values, as JSON Lines."""

    async def lines(run: StreamedRun) -> AsyncIterator[str]:
        (facts, last), left = replay_facts(run.head), run.length
        async for text in run.texts:
            await mesh.journal.values.fill([record := untyped(read_record(text))])
            left -= 1
            yield json_text(record | facts | ({} if left else last)) + "\n"
            facts = {}

    await mesh.journal.stream(id, lambda run: _print_if_complete(lines(run)), key=key)


def _as_ascii(text: str) -> str:
    return _NOT_ASCII.sub(lambda found: json.dumps(found[0])[1:-1], text)


async def _print_if_complete(texts: AsyncIterator[str]) -> None:
    """Print ``texts``. If the iteration raises, print nothing, so that the output never has a part of a run."""
    with SpooledTemporaryFile(_BUFFER_CHARACTERS, "w+", encoding="utf-8", newline="") as file:
        async for text in texts:
            file.write(text)
        file.seek(0)
        while text := file.read(_BUFFER_CHARACTERS):
            click.echo(text, nl=False)
