"""Main reads and forks the runs that a release wrote to its archive."""

from __future__ import annotations

import gzip
import json
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from streammesh import Mesh
from streammesh.errors import RunCancelled, RunFailed
from tests.releases.release_code import HERE
from tests.releases.stored_meshes import NAMESPACE
from tests.support.archived_runs import LARGE, make_agent
from tests.support.serving import serving


@pytest.fixture(params=sorted((HERE / "archives").glob("*.json.gz")), ids=lambda path: path.name.partition(".")[0])
async def archived(request: pytest.FixtureRequest, url: str, tmp_path: Path) -> AsyncIterator[Mesh]:
    """An empty mesh whose storage holds a recorded archive."""
    for name, text in json.loads(gzip.decompress(request.param.read_bytes())).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text, encoding="utf-8")
    async with Mesh.connect(url, namespace=NAMESPACE, storage=tmp_path.as_uri()) as mesh:
        yield mesh


@pytest.mark.every_case
async def test_archived_runs_keep_their_outcomes(archived: Mesh) -> None:
    results = {"small": "héllo!", "large": "x" * LARGE + "!", "Order:7": "odd ID!", "reused": "second!"}
    assert {id: await archived.run(id).result(0) for id in results} == results
    with pytest.raises(RunCancelled):
        await archived.run("terminated").result(0)
    with pytest.raises(RunFailed, match="unreadable"):
        await archived.run("failed").result(0)
    assert "retry" in [record["what"] for record in await archived.run("failed").history()]


async def test_an_archived_run_can_be_forked(archived: Mesh) -> None:
    async with serving(archived, make_agent()):
        fork = await archived.run("small").fork("echo.1", "fork")
        assert await fork.result(30) == "héllo!"
