"""The console offers large values as downloads, and opens archived runs."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import pytest

from streammesh import Mesh
from streammesh.client.storage_url import open_storage
from streammesh.errors import RunFailed, TaskError
from tests.runs import test_archived_generations as billing
from tests.support.archived_runs import LARGE, make_agent, move_to_archive
from tests.support.driven_archive import Archive
from tests.support.serving import Serve
from tests.web.browser import Browser

TEXT = "x" * LARGE


async def downloads(browser: Browser, path: str) -> list[Any]:
    page = await browser.get(path)
    assert (page.status, "large value, 1.4 MiB" in page.words, len(page.text) < 50_000) == (200, True, True)
    files = [await browser.get(path + link) for link in re.findall(r'href="(\?download=\w+)"', page.text)]
    assert all(file.headers["content-disposition"].startswith("attachment") for file in files)
    return [json.loads(file.text) for file in files]


async def test_large_values_of_tasks_and_dead_letters_are_downloadable_with_secrets_redacted(
    mesh: Mesh, serve: Serve, browser: Browser
) -> None:
    await serve(make_agent())
    await (await mesh.enqueue("echo", {"text": TEXT, "token": "s3cret"}, id="t-1")).result(20)
    with pytest.raises(TaskError):
        await (await mesh.enqueue("echo", {"text": TEXT, "fail": True})).result(20)
    assert await downloads(browser, "/tasks/t-1") == [{"text": TEXT, "token": "(hidden)"}, TEXT]
    assert (await browser.get("/tasks/t-1?download=0123")).status == 404
    group = re.findall(r'href="(/dead/\w+)"', (await browser.get("/dead")).text)[0]
    assert await downloads(browser, group) == [{"text": TEXT, "fail": True}]


async def test_large_values_of_runs_are_downloadable_before_and_after_archiving(
    mesh: Mesh, serve: Serve, browser: Browser, tmp_path: Path
) -> None:
    await serve(make_agent())
    for id in ("live", "old"):
        await (await mesh.start("report", {"text": TEXT}, id=id)).result(20)
    with pytest.raises(RunFailed):
        await (await mesh.start("report", {"text": "x", "fail": True}, id="failed")).result(20)
    (tmp_path / "storage").mkdir()
    mesh.store.external = open_storage((tmp_path / "storage").as_uri(), mesh.namespace)
    for id in ("old", "failed"):
        await move_to_archive(mesh, id)

    for id in ("live", "old"):
        assert await downloads(browser, f"/runs/{id}") == [{"text": TEXT}, f"{TEXT}!", TEXT, f"{TEXT}!"]
    failed = await browser.get("/find?id=failed")
    assert "read from the archive" in failed.words
    assert ('value="retry"' in failed.text, "streammesh run fork failed" in failed.words) == (False, True)

    (tmp_path / "storage").rename(tmp_path / "unmounted")
    outage = await browser.get("/runs/another")
    assert (outage.status, "The storage is unavailable" in outage.words) == (503, True)
    assert (await browser.get("/find?id=li")).status == 200


async def test_earlier_generations_are_linked_and_their_steps_open(
    mesh: Mesh, browser: Browser, directory_url: str
) -> None:
    mesh.store.external = open_storage(directory_url, mesh.namespace)
    await (archive := Archive(mesh, mesh.store.external)).archiver.turn_on()
    await billing.live(mesh, "ada", "first", "second")
    await archive.write()
    assert 'href="/generations/1/ada">Previous' in (await browser.get("/runs/ada")).text
    page = await browser.get("/generations/1/ada")
    assert all(words in page.words for words in ("continued as plan@2", "Moved from plan", "ada --generation 1"))
    assert ("Result" in page.words, "unread" in page.words) == (False, False)
    assert "unread" in (await browser.get("/generations/0/ada")).words
    assert "second" in (await browser.get(re.findall(r'href="([^"]+\?step=\d+)"', page.text)[0])).words
    assert 'value="cancel"' in (await browser.get("/generations/2/ada")).text
    assert (await browser.get("/generations/3/ada")).status == 404
