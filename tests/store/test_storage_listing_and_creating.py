"""A storage lists a part of a folder, and creates an object without replacing one."""

from __future__ import annotations

import asyncio
import errno
import os
import random
from typing import Any

import pytest

from streammesh.client.storage_url import open_storage
from streammesh.errors import StorageUnavailable
from streammesh.store.storage.external_storage import safe_name


@pytest.fixture
def requests(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Makes the pages of S3 listings tiny, and collects the keys that they return."""
    store, listed = pytest.importorskip("obstore.store").S3Store, []
    whole = store.list

    def pages(self: Any, path: str, *, offset: str | None, chunk_size: int) -> Any:
        for page in whole(self, path, offset=offset, chunk_size=2):
            listed.extend(found["path"] for found in page)
            yield page

    monkeypatch.setattr(store, "list", pages)
    return listed


@pytest.mark.costly
@pytest.mark.parametrize("namespace", ["shop", "Shop"])
async def test_listing_has_exactly_the_objects_with_one_of_the_starts(
    storage_url: str, namespace: str, requests: list[str]
) -> None:
    storage, chance = open_storage(storage_url, namespace), random.Random(0)
    names = sorted({safe_name("".join(chance.choices("a0-_/A", k=chance.randint(1, 3)))) for _ in range(90)})
    keys = [f"runs/{name}/{file}" for name in [*names, "zebra"] for file in ("1.jsonl", "2.jsonl")]
    await asyncio.gather(*(storage.put(key, b"") for key in keys))
    for _ in range(25):
        stems = [name.partition("~")[0] for name in chance.sample(names, chance.randint(1, 4))]
        starts = tuple(stem + end for stem in stems for end in chance.choice(["/_~", "/", [""]]))
        expected = sorted(key for key in keys if key.removeprefix("runs/").startswith(starts))
        assert sorted([found.key async for found in storage.list("runs", starts)]) == expected, starts
    for starts in (["zebra/"], ["0/"], ["0/", "zebra/"]):
        requests.clear()
        assert [found async for found in storage.list("runs", starts)]
        assert len(requests) < len(keys) / 3


async def test_only_one_of_several_concurrent_creations_succeeds(storage_url: str) -> None:
    storage = open_storage(storage_url, "shop")
    writes = (storage.put("runs/a", b"%d" % n, replace=False) for n in range(4))
    outcomes = await asyncio.gather(*writes, return_exceptions=True)
    assert sum(isinstance(outcome, StorageUnavailable) for outcome in outcomes) == 3
    assert await storage.get("runs/a") == b"%d" % outcomes.index(None)


async def test_directory_without_hard_links_creates_objects(
    directory_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def link(*_: object) -> None:
        raise OSError(errno.ENOTSUP, "Operation not supported")

    monkeypatch.setattr(os, "link", link)
    storage = open_storage(directory_url, "shop")
    await storage.put("runs/a", b"first", replace=False)
    with pytest.raises(StorageUnavailable):
        await storage.put("runs/a", b"second", replace=False)
    assert await storage.get("runs/a") == b"first"


@pytest.mark.full
async def test_bucket_without_conditional_writes_is_asked_for_one_only_once(
    s3_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    from obstore.exceptions import GenericError
    from obstore.store import S3Store

    put, modes = S3Store.put, []

    def plain_put(*arguments: Any, mode: str, **options: Any) -> Any:
        modes.append(mode)
        if mode == "create":
            raise GenericError("status code: 501 Not Implemented")
        return put(*arguments, **options)

    monkeypatch.setattr(S3Store, "put", plain_put)
    storage = open_storage(s3_url, "shop")
    for key in ("runs/a", "runs/b"):
        await storage.put(key, b"run", replace=False)
        assert await storage.get(key) == b"run"
    assert modes == ["create", "overwrite", "overwrite"]
