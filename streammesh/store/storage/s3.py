"""External storage in an S3-compatible bucket, through obstore."""

from __future__ import annotations

import os
import re
from collections.abc import AsyncGenerator, AsyncIterable, AsyncIterator, Collection, Iterable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from functools import partial
from typing import Any
from urllib.parse import parse_qsl, unquote, urlsplit

from obstore.exceptions import AlreadyExistsError, BaseError
from obstore.store import S3Store

from streammesh.errors import ConfigError
from streammesh.store.call_in_thread import in_own_thread
from streammesh.store.storage.external_storage import BLOCK_BYTES, Content, ExternalStorage, StoredObject, has_start
from streammesh.store.storage.stream_to_thread import consume_in_thread

_FORM = "s3://[KEY:SECRET@]BUCKET[/PREFIX][?endpoint=URL&region=NAME]"
_BUCKET = re.compile(r"[\w.-]+")
_ENDPOINT = re.compile(r"https?://[\w.:\[\]-]+(/[\w./-]*)?")
#: A longer stream is uploaded in parts of this size. S3 needs at least 5 MiB, and allows 10,000 parts.
PART_BYTES = 5 * 1024 * 1024
#: The characters that obstore does not escape in the offset of a listing.
_UNESCAPED = "!-0123456789_abcdefghijklmnopqrstuvwxyz"


class S3Storage(ExternalStorage):
    """Objects in a bucket. If the URL has no endpoint or no keys, those come from ``AWS_*`` or the machine's role."""

    def __init__(self, url: str, namespace: str) -> None:
        try:
            parts = urlsplit(url)
            config: dict[str, Any] = dict(parse_qsl(parts.query, strict_parsing=True))
            bucket, prefix = parts.netloc.rpartition("@")[2], unquote(parts.path).strip("/")
            if (
                not _BUCKET.fullmatch(bucket)
                or "@" in parts.path + parts.fragment
                or config.keys() - {"endpoint", "region"}
                or not _ENDPOINT.fullmatch(config.get("endpoint", "https://default"))
                or bool(parts.username) != bool(parts.password)
            ):
                raise ValueError
        except ValueError:
            # The URL is not quoted, because a malformed URL can have its secret anywhere.
            raise ConfigError(
                f"the storage URL must have the form {_FORM}; percent-encode special characters in the secret"
            ) from None
        endpoint = config.get("endpoint", "")
        super().__init__(url, f"s3://{bucket}/{prefix}" + (f" on {endpoint}" if endpoint else ""), namespace)
        if endpoint:
            # obstore prefers this setting, and would otherwise take it from AWS_ENDPOINT_URL_S3.
            config["aws_endpoint_url_s3"] = endpoint
        self._settings: dict[str, Any] = {
            "bucket": bucket,
            "prefix": prefix or None,
            # Several S3-compatible servers lack the bulk call, which obstore uses even for one object.
            "config": config | {"disable_bulk_delete": True},
            # Callers retry with their own backoff, and report the outage meanwhile.
            "retry_config": {"max_retries": 2, "retry_timeout": timedelta(seconds=10)},
        }
        if parts.username and parts.password:
            keys = {"access_key_id": unquote(parts.username), "secret_access_key": unquote(parts.password)}
            # Unlike keys in the config, a provider is not combined with AWS_SESSION_TOKEN.
            self._settings["credential_provider"] = lambda: {**keys, "token": None, "expires_at": None}
            self._settings["config"]["skip_signature"] = False
        # An endpoint from the environment may be plain HTTP too.
        self._plain_http = not endpoint.startswith("https://")
        self._clients: dict[tuple[int, bool], S3Store] = {}
        self._has_conditional_writes = True

    def _bucket(self, *, download: bool = False) -> S3Store:
        """Return a client of this process. Connections do not survive a fork."""
        name = os.getpid(), download
        if name not in self._clients:
            # A download lasts as long as its reader needs, so only its idle time is limited.
            limit = timedelta(minutes=2)
            options: Any = {"timeout": timedelta(days=1), "read_timeout": limit} if download else {"timeout": limit}
            options |= {"allow_http": True} if self._plain_http else {}
            self._clients[name] = S3Store(**self._settings, client_options=options)
        return self._clients[name]

    async def put(self, key: str, data: Content, *, replace: bool = True) -> None:
        path = self._path(key)
        if isinstance(data, AsyncIterable):
            rest, first, size = aiter(data), list[bytes](), 0
            while size <= PART_BYTES and (piece := await anext(rest, None)) is not None:
                first.append(piece)
                size += len(piece)
            if size > PART_BYTES:
                await consume_in_thread(_chained(first, rest), lambda blocks: self._put_in_parts(path, blocks))
                return
            data = first
        body = data if isinstance(data, bytes) else b"".join(data)
        with self._reporting():
            await in_own_thread(lambda: self._put_whole(path, body, not replace and self._has_conditional_writes))

    def _put_whole(self, path: str, body: bytes, conditional: bool) -> None:
        try:
            # A multipart upload would leave its parts in the bucket if the process crashed.
            self._bucket().put(path, body, use_multipart=False, mode="create" if conditional else "overwrite")
        except BaseError as error:
            if not conditional or isinstance(error, AlreadyExistsError):
                raise
            # Servers without conditional writes reject them with various errors.
            self._put_whole(path, body, False)
            self._has_conditional_writes = False

    def _put_in_parts(self, path: str, blocks: Iterable[bytes]) -> None:
        with self._reporting():
            self._bucket().put(path, iter(blocks), use_multipart=True, chunk_size=PART_BYTES, max_concurrency=2)

    async def read(self, key: str, start: int = 0) -> AsyncGenerator[bytes, None] | None:
        path = self._path(key)
        options: Any = {"range": {"offset": start}} if start else {}

        def download() -> Iterator[Any]:
            try:
                return self._bucket(download=True).get(path, options=options).stream(BLOCK_BYTES)
            except BaseError as error:
                if start and "416 Range Not Satisfiable" in str(error):
                    return iter(())
                raise

        async def blocks(stream: Iterator[Any]) -> AsyncGenerator[bytes, None]:
            while True:
                with self._reporting():
                    block = await in_own_thread(lambda: next(stream, None))
                if block is None:
                    return
                yield bytes(block)

        found = None
        with self._reporting(missing_ok=True):
            found = blocks(await in_own_thread(download))
        return found  # noqa: RET504 (None if the object is missing)

    async def exists(self, key: str) -> bool:
        path, found = self._path(key), None
        with self._reporting(missing_ok=True):
            found = await in_own_thread(lambda: self._bucket().head(path))
        return found is not None

    async def delete(self, key: str) -> None:
        path = self._path(key)
        with self._reporting(missing_ok=True):
            await in_own_thread(lambda: self._bucket().delete(path))

    async def list(self, folder: str, starts: Collection[str] = ("",)) -> AsyncIterator[StoredObject]:
        path, last, pages = self._path(folder), "", None
        # obstore lists only whole folders, so this skips from one start to the next. S3 Express lists in any order.
        ahead = [""] if self._settings["bucket"].endswith("--x-s3") else [*starts]
        with self._reporting():
            while ahead:
                if (skip := min(map(_before, ahead))) > last or pages is None:
                    pages = iter(self._bucket().list(path, offset=f"{path}/{skip}" if skip else None, chunk_size=1000))
                if not (page := await in_own_thread(partial(next, pages, None))):
                    return
                for found in page:
                    last = found["path"].removeprefix(f"{path}/")
                    if has_start(last.partition("/")[0], starts):
                        yield StoredObject(f"{folder}/{last}", found["size"], found["last_modified"].timestamp())
                # Only the first segment counts, because servers disagree on whether `a/` or `a-1/` comes first.
                ahead = [start for start in ahead if last.partition("/")[0][: len(start)] <= start]

    @contextmanager
    def _reporting(self, *, missing_ok: bool = False) -> Iterator[None]:
        try:
            yield
        except (BaseError, OSError, ValueError) as error:
            text = str(error)
            if not (missing_ok and isinstance(error, FileNotFoundError) and "NoSuchBucket" not in text):
                raise self.unavailable(_cause(text)) from None


async def _chained(first: list[bytes], rest: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    while first:
        yield first.pop(0)
    async for piece in rest:
        yield piece


def _before(start: str) -> str:
    """Return a name that sorts shortly before everything that begins with ``start``."""
    name = start.rstrip("/")
    return name and f"{name[:-1]}{max(letter for letter in _UNESCAPED if letter < name[-1])}z"


def _cause(text: str) -> str:
    """Summarize an error of obstore. The full text can quote the signed request, including a session token."""
    if code := re.search(r"<Code>(\w+)</Code>", text):
        return f"the server replied {code[1]}"
    if status := re.search(r"status code: (\d{3}[\w ]*)", text):
        return f"the server replied {status[1]}"
    if reason := re.search(r"Connection refused|Connection reset|dns error|TimedOut|InvalidCertificate", text):
        return f"the request failed ({reason[0]})"
    return re.sub(r"\w+://\S+", "…", text.partition("\n")[0].partition("<")[0])[:200]
