"""Concurrent viewers of the same data share one cached read."""

from __future__ import annotations

import asyncio
import time

import pytest

from streammesh.web.redaction import redacted
from streammesh.web.shared_looks import MAX_ENTRIES, SharedLooks


class Source:
    """Counts its reads; each waits until it may go on."""

    def __init__(self) -> None:
        self.reads = 0
        self.open = asyncio.Event()

    async def read(self) -> int:
        self.reads += 1
        await self.open.wait()
        if self.reads == 3:
            raise OSError("away")
        return self.reads


async def test_concurrent_viewers_share_one_read() -> None:
    source, looks = Source(), SharedLooks()
    viewers = [asyncio.create_task(looks.get("a", source.read, 3600)) for _ in range(10)]
    await asyncio.sleep(0)
    # One closes its tab: the others still get their page.
    viewers[0].cancel()
    source.open.set()
    assert await asyncio.gather(*viewers[1:]) == [1] * 9
    assert await looks.get("a", source.read) == 1
    looks.forget()
    assert await looks.get("a", source.read) == 2
    looks.forget()
    with pytest.raises(OSError, match="away"):
        await looks.get("a", source.read)
    looks.forget()
    assert await looks.get("a", source.read) == 4


async def test_optional_data_is_loaded_without_blocking_the_page(monkeypatch: pytest.MonkeyPatch) -> None:
    source, looks = Source(), SharedLooks()
    assert await looks.soon("a", source.read, 0.0) is None
    source.open.set()
    assert await looks.get("a", source.read, 60.0) == 1
    source.open.clear()
    now = time.monotonic
    monkeypatch.setattr("time.monotonic", lambda: now() + 59.5 + 1)
    # It is old, and the next one takes its time.
    assert await looks.soon("a", source.read, 60.0) == 1
    assert await looks.get("a", source.read, 60.0) == 1
    source.open.set()
    assert await looks.get("a", source.read, 60.0) == 2
    source.open.clear()
    looks.forget()
    assert await looks.soon("a", source.read, 60.0) is None


async def test_cache_is_bounded_and_entries_expire(monkeypatch: pytest.MonkeyPatch) -> None:
    source, looks = Source(), SharedLooks()
    source.open.set()
    assert [await looks.get("a", source.read, 60.0) for _ in range(2)] == [1, 1]
    now = time.monotonic
    monkeypatch.setattr("time.monotonic", lambda: now() + 61)
    assert await looks.get("a", source.read, 60.0) == 2
    source.reads = 10
    for number in range(MAX_ENTRIES + 50):
        await looks.get(number, source.read, 60.0)
    assert len(looks._entries) == MAX_ENTRIES


async def test_an_error_after_a_long_wait_is_not_kept_for_longer_than_a_result(monkeypatch):
    looks, now, passed = SharedLooks(), time.monotonic, []
    monkeypatch.setattr("time.monotonic", lambda: now() + sum(passed))

    async def read():
        if not passed:
            passed.append(10)
            raise TimeoutError
        return "ok"

    with pytest.raises(TimeoutError):
        await looks.get("health", read)
    passed.append(2)
    assert await looks.get("health", read) == "ok"


async def test_only_a_read_that_is_slow_twice_is_refreshed_less_often(monkeypatch):
    looks, now, passed, reads = SharedLooks(), time.monotonic, [], []
    monkeypatch.setattr("time.monotonic", lambda: now() + sum(passed))

    async def read():
        passed.append(5)
        reads.append(None)

    for _ in range(4):
        await looks.get("work", read)
        passed.append(2)
    assert len(reads) == 2


def test_fields_with_names_like_password_or_api_key_are_redacted() -> None:
    secret = ("password", "dbPassword", "api_key", "apiKey", "API-KEY", "x-api-key", "Authorization", "access_token")
    plain = ("max_tokens", "tokens", "key", "author", "secretary", "monkey")
    given = {"a": [dict.fromkeys((*secret, *plain), "s")], "token": "", "secret": {"deep": 1}}
    assert redacted(given) == {
        "a": [{**dict.fromkeys(secret, "(hidden)"), **dict.fromkeys(plain, "s")}],
        "token": "",
        "secret": "(hidden)",
    }
