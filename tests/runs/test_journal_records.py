"""The types and the table of journal records describe what the releases have written."""

from __future__ import annotations

from copy import deepcopy
from typing import get_args

from streammesh.runs.engine.earlier_releases import converted
from streammesh.runs.engine.journal_records import KINDS, Kind, Record
from tests.runs.corpus.test_replay import JOURNALS, read


def test_every_kind_is_in_the_table_and_part_of_the_general_record() -> None:
    assert set(KINDS) == set(get_args(Kind))
    assert {name for traits in KINDS.values() for name in traits.fields.__annotations__} == set(Record.__annotations__)


def test_recorded_journals_have_only_the_fields_of_their_kinds() -> None:
    written = {
        (record.get("was", record["what"]), name) for path in JOURNALS for record in read(path) for name in record
    }
    assert len(written) > 80
    assert {(kind, name) for kind, name in written if name not in KINDS[kind].fields.__annotations__} == set()


def test_a_retry_by_release_0_3_is_converted_without_changing_the_stored_records() -> None:
    load = {"path": "load.0", "name": "load", "digest": "a1", "after": 1}
    journal = [
        {"what": "start", "typed": True},
        {"what": "superseded", "was": "step", **load, "result": 1},
        {"what": "superseded", "was": "step", **load, "path": "load.1", "result": 2},
        {"what": "patched", "path": "retry/", "name": "run retry", "after": 0},
        {"what": "retry", "by": "ada", "steps": []},
        {"what": "step", **load, "result": 1},
        {"what": "step", **load, "path": "load.1", "digest": "b2", "result": 3},
    ]
    stored = deepcopy(journal)
    added = [
        {name: value for name, value in new.items() if old.get(name) != value}
        for old, new in zip(stored, converted(journal), strict=True)
    ]
    assert added == [{}, {}, {}, {"path": "retry/2"}, {"kept": -1, "in_place": True}, {"copies": 1}, {}]
    assert journal == stored
