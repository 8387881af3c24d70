"""The backends of the external storage."""

from __future__ import annotations

import asyncio
import os
import random
import time
import traceback
from collections.abc import Iterator
from pathlib import Path

import pytest

from streammesh import Mesh, sync
from streammesh.client.storage_url import open_storage
from streammesh.errors import ConfigError, StorageUnavailable
from streammesh.store.storage.external_storage import ExternalStorage, safe_name
from streammesh.store.storage.s3 import PART_BYTES
from tests.support.closed_port import CLOSED
from tests.support.eventually import eventually
from tests.support.external_storage import KEY, SECRET, s3_url_at


async def keys(storage: ExternalStorage, folder: str) -> list[str]:
    return sorted([found.key async for found in storage.list(folder)])


async def test_objects_are_written_read_listed_and_deleted(storage_url: str) -> None:
    storage, other = open_storage(storage_url, "shop"), open_storage(storage_url, "Shop")
    assert await storage.get("runs/a") is None
    assert await keys(storage, "runs") == []
    await storage.put("runs/a", b"old")
    await storage.put("runs/a", iter([b"ne", b"w"]))
    await storage.put("runs/deep/er/b~1.jsonl", b"x" * 6_000_000)
    await storage.put("runs-2/c", b"")
    assert await storage.get("runs/a") == b"new"
    assert await storage.get("runs-2/c") == b""
    assert await keys(storage, "runs") == ["runs/a", "runs/deep/er/b~1.jsonl"]
    (found,) = [found async for found in storage.list("runs/deep")]
    assert (found.size, found.modified) == (6_000_000, pytest.approx(time.time(), abs=600))
    assert (await other.get("runs/a"), await keys(other, "runs")) == (None, [])
    await storage.delete("runs/a")
    await storage.delete("runs/a")
    assert await storage.get("runs/a") is None


async def test_unusual_ids_map_to_distinct_valid_storage_keys(storage_url: str) -> None:
    storage = open_storage(storage_url, "shop")
    ids = ["a", "A", ".", "..", "a/b", "a_b", "a%2Fb", "é", "", "x" * 900, "x" * 901, safe_name("A")]
    assert len({safe_name(id).lower() for id in ids}) == len(ids)
    for id in ids:
        await storage.put(f"runs/{safe_name(id)}", id.encode())
    assert [await storage.get(f"runs/{safe_name(id)}") for id in ids] == [id.encode() for id in ids]
    for key in ("../a", "/a", "a//b", "a/.", "", "a\n"):
        with pytest.raises(ValueError, match="invalid storage key"):
            await storage.get(key)


async def stream_of(*pieces):
    for piece in pieces:
        if isinstance(piece, Exception):
            raise piece
        yield piece


@pytest.mark.parametrize("size", [0, 10, PART_BYTES, 3 * PART_BYTES + 1])
async def test_streamed_upload_is_stored_completely_and_can_be_read_from_any_offset(
    storage_url: str, size: int
) -> None:
    storage, data = open_storage(storage_url, "shop"), random.Random(size).randbytes(size)
    await storage.put("a", stream_of(b"", *(data[at : at + 300_001] for at in range(0, size, 300_001))))
    for start in {0, size // 2, size}:
        assert b"".join([block async for block in await storage.read("a", start)]) == data[start:]
    assert await storage.read("b", 1) is None


@pytest.mark.parametrize("size", [10, 2 * PART_BYTES])
async def test_failed_streaming_upload_leaves_the_existing_object_unchanged(
    storage_url: str, size: int, tmp_path: Path
) -> None:
    storage = open_storage(storage_url, "shop")
    await storage.put("runs/a", b"old")
    with pytest.raises(ValueError, match="the source failed"):
        await storage.put("runs/a", stream_of(bytes(size), ValueError("the source failed")))
    assert await storage.get("runs/a") == b"old"
    assert not list(tmp_path.rglob("*.tmp/*"))


async def test_cancelled_streaming_upload_leaves_no_object_or_temporary_file(
    directory_url: str, tmp_path: Path
) -> None:
    async def stalled():
        yield bytes(2 * PART_BYTES)
        await asyncio.Event().wait()

    writing = asyncio.create_task(open_storage(directory_url, "shop").put("a", stalled()))
    await eventually(lambda: list(tmp_path.rglob("*.tmp/*")))
    writing.cancel()
    await eventually(lambda: not list(tmp_path.rglob("*.tmp/*")))
    assert not (tmp_path / "storage/shop/a").exists()


async def test_a_failed_write_keeps_the_old_file(directory_url: str, tmp_path: Path) -> None:
    def pieces() -> Iterator[bytes]:
        yield b"half"
        raise OSError(28, "No space left on device")

    storage = open_storage(directory_url, "shop")
    await storage.put("a", b"old")
    with pytest.raises(StorageUnavailable, match="No space left"):
        await storage.put("a", pieces())
    assert [path.read_bytes() for path in (tmp_path / "storage").rglob("*") if path.is_file()] == [b"old"]


async def test_a_write_removes_the_stale_files_of_crashed_writers(directory_url: str, tmp_path: Path) -> None:
    folder = tmp_path / "storage/shop/.tmp"
    folder.mkdir(parents=True)
    for name in ("stale.tmp", "in-progress.tmp"):
        (folder / name).write_bytes(b"half")
    os.utime(folder / "stale.tmp", (0, 0))
    await open_storage(directory_url, "shop").put("runs/a", b"whole")
    assert [path.name for path in folder.iterdir()] == ["in-progress.tmp"]


async def assert_unavailable(url: str, cause: str) -> None:
    storage = open_storage(url, "shop")
    for call in (lambda: storage.get("a"), lambda: storage.delete("a"), lambda: keys(storage, "a")):
        with pytest.raises(StorageUnavailable, match=cause) as caught:
            await call()
        text = "".join(traceback.format_exception(caught.value)) + repr(storage)
        assert SECRET not in text
        assert KEY not in text


async def test_missing_directory_raises_storage_unavailable_and_is_not_created(tmp_path: Path) -> None:
    url = (tmp_path / "not mounted").as_uri()
    await assert_unavailable(url, "create or mount it")
    with pytest.raises(StorageUnavailable):
        await open_storage(url, "shop").put("a", b"")
    assert not (tmp_path / "not mounted").exists()


@pytest.mark.full
async def test_unreachable_s3_wrong_secret_or_missing_bucket_raises_storage_unavailable(seaweedfs: str) -> None:
    await assert_unavailable(s3_url_at(CLOSED), "Connection refused")
    await assert_unavailable(s3_url_at(seaweedfs, secret=SECRET + "-wrong"), "SignatureDoesNotMatch")
    with pytest.raises(StorageUnavailable, match="NoSuchBucket"):
        await open_storage(s3_url_at(seaweedfs, "absent"), "shop").get("a")


@pytest.mark.parametrize(
    "url",
    [
        "/var/lib/archive",
        "file://relative",
        f"ftp://{KEY}:{SECRET}@{CLOSED}",
        s3_url_at(CLOSED, secret=f"a/{SECRET}"),
        s3_url_at(CLOSED, path=""),
        s3_url_at(CLOSED) + f"&secret={SECRET}",
    ],
    ids=range(6),
)
def test_malformed_storage_url_raises_config_error_without_leaking_its_secret(url: str) -> None:
    with pytest.raises(ConfigError, match="the storage URL must") as caught:
        Mesh.connect(f"redis://{CLOSED}", storage=url)
    assert SECRET not in str(caught.value)


def test_storage_argument_overrides_the_storage_url_environment_variable(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    url, first, second = f"redis://{CLOSED}", (tmp_path / "a").as_uri(), (tmp_path / "b").as_uri()
    assert Mesh.connect(url).store.external is None
    monkeypatch.setenv("STREAMMESH_STORAGE_URL", first)
    meshes = [Mesh.connect(url), sync.Mesh.connect(url, storage=second)._async]
    assert [mesh.store.external and mesh.store.external.where for mesh in meshes] == [first, second]
