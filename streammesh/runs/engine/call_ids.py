"""Derives the IDs of a run's tasks and children from their arguments. Their idempotency keys follow from those IDs.

A run that starts again after lost writes may make other calls, so a path could give one call the key of another. Like a
local step, a call is identified by its name, its digest and the lowest number that no equal call in the journal has.
The way an ID is computed must not change.

The field ``by_arguments`` of the journal's first record is the version of this scheme. A run's descendants inherit it.

- Absent, before release 0.6: the IDs follow from paths.
- 1 or ``true``: they follow from all arguments.
- 2: a task's digest omits the arguments in ``@db.transaction(ignore=)``.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from hashlib import sha256

from streammesh.runs.child_ids import child_id
from streammesh.runs.engine.call_digest import Digest
from streammesh.runs.engine.journal_records import Kind, Record

#: The version for new runs. The scripts that start runs have the same number.
CALL_IDS_VERSION = 2
_DIGEST_CHARS = 12


def _whole_digest(fields: Record) -> str:
    """Return the digest of the payload as it is sent. The main part omits defaults, which may tell two calls apart."""
    return fields["args"].rpartition(" ")[2]


class CallIds:
    """Assigns the IDs of one execution of the run ``run``."""

    __slots__ = ("_generation", "_life", "_next", "_recorded", "_run", "version")

    def __init__(self, run: str, life: str, generation: int, version: int) -> None:
        self.version = version
        self._run, self._life, self._generation = run, life, generation
        self._recorded: set[str | None] = set()
        #: By call: where the search for a free number continues.
        self._next: Counter[str] = Counter()

    def read(self, records: Iterable[Record]) -> None:
        """Note the IDs that other executions have recorded, including those of superseded commands."""
        self._recorded.update([record.get("task") or record.get("run") or record.get("identity") for record in records])

    def assign(
        self, what: Kind, name: str, fields: Record, repeated: Record | None, identifying: Callable[[], Digest] | None
    ) -> None:
        """Add an ID to the record ``fields`` of a new command, unless the workflow or a retry has chosen one.

        ``identifying`` digests the call without its ignored arguments, if it has any.
        """
        source = fields | identifying() if identifying and self.version >= 2 else fields
        if what == "auction" or "roles" in fields:
            # An auction or vote needs a new ID in every retry, so only the identity of its tasks stays.
            if not (repeated and "first" in fields):
                fields["identity"] = self._new(what, name, source)
            elif "identity" in repeated:
                fields["identity"] = repeated["identity"]
        elif what in ("call", "child") and "task" not in fields and "run" not in fields:
            fields["task" if what == "call" else "run"] = self._new(what, name, source)
            # A replay reuses a recorded ID only if the record has this field. Older journals derive IDs from paths.
            fields.setdefault("retry", 0)

    def cause_of(self, child: str, fields: Record) -> str:
        """Return the source of a child's life. A named child that does start again is new work."""
        return self._numbered(f"{child} {_whole_digest(fields)}")

    def _numbered(self, call: str) -> str:
        self._next[call] += 1
        return f"{self._life} {self._generation} {call} {self._next[call]}"

    def _new(self, what: Kind, name: str, fields: Record) -> str:
        while True:
            digest = sha256(self._numbered(f"{what} {name} {_whole_digest(fields)}").encode()).hexdigest()
            id = child_id(self._run, f"{name}.{digest[:_DIGEST_CHARS]}", self._life, self._generation)
            if id not in self._recorded:
                self._recorded.add(id)
                return id
