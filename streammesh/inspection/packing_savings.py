"""Estimates the memory that packing frees. It compresses some recent journals, so a new mesh gets an estimate too."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

from streammesh.errors import InvalidPayload, StorageUnavailable
from streammesh.runs.archive.file_format import key_of_ending, life_of
from streammesh.runs.packing.packer import Packer
from streammesh.runs.packing.stored_form import compressed, in_archive
from streammesh.store.store import Store
from streammesh.wire.keys import Keys

#: The reads for one workflow end after this many journals or bytes.
MAX_JOURNALS, MAX_BYTES = 16, 1024 * 1024
#: The memory of a list's key, and the mean rounding of the allocator.
KEY_BYTES, ROUNDING = 200, 1.1


class SampledJournal(NamedTuple):
    """A succeeded run, the memory of its journal, and whether the archive takes the run."""

    id: str
    size: int
    archived: int


async def mean_saving(store: Store, keys: Keys, journals: Sequence[SampledJournal]) -> float:
    """Return the mean bytes by which these journals will shrink."""
    packer, read, freed = Packer(store, keys), 0, 0.0
    for id, size, archived in journals[:MAX_JOURNALS]:
        with suppress(InvalidPayload, StorageUnavailable):
            if texts := await packer.records(id):
                items = in_archive(texts, key_of_ending(id, life_of(texts[0]), "")) if archived else compressed(texts)
                freed += max(0, size - KEY_BYTES - ROUNDING * sum(map(len, items))) if items else 0
        if (read := read + size) > MAX_BYTES:
            break
    return freed / read * sum(journal.size for journal in journals) / len(journals) if read else 0.0
