"""Run lists filter by end time, error type and parent, in the indexes and in a scan alike."""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from streammesh import Mesh
from streammesh.errors import InvalidPayload, StepFailed
from streammesh.inspection.paging import Query
from streammesh.sync import Mesh as SyncMesh
from streammesh.wire.error_text import error_text
from tests.inspection.test_complete_lists import all_pages
from tests.support.payment_outage import Outage, outage

__all__ = ["outage"]

NOON = datetime(2020, 3, 1, 12, tzinfo=UTC)
ERRORS = {
    "plain": "KeyError: 'total'",
    "bare": "KeyError",
    "noted": "KeyError (note: in row 3)",
    "step": "StepFailed: KeyError: 'total'",
    "child": "StepFailed: StepFailed: KeyError",
    "longer": "KeyErrorList: 'total'",
    "quoted": "ValueError: KeyError: 'total'",
    "sentence": "StepFailed: KeyError was raised",
    "foreign": "Überlauf: 9",
}


@pytest.fixture(params=["index", "scan"])
def source(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    async def incomplete(*_: object) -> tuple[dict[str, Any], bool, bool]:
        return {}, False, False

    if request.param == "scan":
        monkeypatch.setattr(Query, "search", incomplete)
    else:
        monkeypatch.setattr(Query, "batches", lambda *_: pytest.fail("the list scanned the records"))


async def listed(mesh: Mesh, **filters: Any) -> set[str]:
    return set(await all_pages(mesh.runs, limit=2, **filters))


@pytest.mark.usefixtures("source")
async def test_error_type_filter_matches_whole_class_names_including_step_causes(mesh: Mesh, outage: Outage) -> None:
    for id, error in ERRORS.items():
        await outage.start("buggy", id)
        await mesh.store.command("HSET", mesh.keys.run(id), "error", error)
    await outage.start("order", "real")
    assert await listed(mesh, error_type="KeyError") == {"plain", "bare", "noted", "step", "child"}
    assert await listed(mesh, error_type="StepFailed") == {"step", "child", "sentence", "real", "real:pay"}
    assert await listed(mesh, error_type="Überlauf") == {"foreign"}
    assert await listed(mesh, error_type="ConnectionError") == {"real", "real:pay"}
    assert await listed(mesh, error_type="ConnectionError", top_level=True) == {"real"}
    assert await listed(mesh, error_type="KeyError", state="open") == set()


@pytest.mark.usefixtures("source")
async def test_error_type_filter_matches_the_members_of_an_exception_group(mesh: Mesh, outage: Outage) -> None:
    group = ExceptionGroup("KeyError", [StepFailed("ConnectionError: down", path="send.0"), OSError()])
    await outage.start("buggy", "group")
    await mesh.store.command("HSET", mesh.keys.run("group"), "error", error_text(group))
    for name in ("ExceptionGroup", "StepFailed", "ConnectionError", "OSError"):
        assert await listed(mesh, error_type=name) == {"group"}
    assert await listed(mesh, error_type="KeyError") == set()


@pytest.mark.sharded
@pytest.mark.leaves_work
@pytest.mark.usefixtures("source")
async def test_end_time_filter_is_half_open_and_excludes_open_runs(mesh: Mesh) -> None:
    await mesh.start("order", id="open", delay=3600)
    for id, time in (("before", "11:59:59.999"), ("noon", "12:00:00.000"), ("after", "12:00:00.001")):
        await (await mesh.start("order", id=id)).terminate()
        await mesh.store.command("HSET", mesh.keys.run(id), "finished_at", f"2020-03-01T{time}Z")
    assert await listed(mesh, ended_since=NOON) == {"noon", "after"}
    assert await listed(mesh, ended_until=NOON) == {"before"}
    assert await listed(mesh, ended_since=NOON, ended_until=NOON + timedelta(milliseconds=1)) == {"noon"}
    assert await listed(mesh, top_level=True) == {"open", "before", "noon", "after"}


async def test_the_synchronous_client_takes_the_same_filters(mesh: Mesh, outage: Outage) -> None:
    await outage.start("order", "o-1")
    await outage.start("buggy", "b-1")
    later = datetime.now(UTC) + timedelta(days=1)
    searches = [{"error_type": "LookupError"}, {"top_level": True}, {"ended_since": later}, {"ended_until": NOON}]

    def counts() -> list[int]:
        with SyncMesh.connect(mesh.url, namespace=mesh.namespace) as own:
            return [len(own.runs(**filters)) for filters in searches]

    assert await asyncio.to_thread(counts) == [1, 2, 0, 0]


@pytest.mark.parametrize(
    "filters",
    [{"error_type": ""}, {"error_type": KeyError}, {"ended_since": NOON.replace(tzinfo=None)}, {"top_level": "no"}],
)
async def test_invalid_filters_are_rejected(mesh: Mesh, filters: dict[str, Any]) -> None:
    with pytest.raises(InvalidPayload):
        await mesh.runs(**filters)
