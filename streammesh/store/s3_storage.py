"""External storage in an S3-compatible bucket, through obstore."""

from __future__ import annotations

import os
import re
from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from typing import Any
from urllib.parse import parse_qsl, unquote, urlsplit

from obstore.exceptions import BaseError
from obstore.store import S3Store

from streammesh.errors import ConfigError
from streammesh.store.call_in_thread import in_own_thread
from streammesh.store.external_storage import ExternalStorage, StoredObject

_FORM = "s3://[KEY:SECRET@]BUCKET[/PREFIX][?endpoint=URL&region=NAME]"
_BUCKET = re.compile(r"[\w.-]+")
_ENDPOINT = re.compile(r"https?://[\w.:\[\]-]+(/[\w./-]*)?")


class S3Storage(ExternalStorage):
    """Objects in a bucket. Settings that the URL omits come from the ``AWS_*`` variables or the machine's role."""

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
        if parts.username and parts.password:
            config |= {"access_key_id": unquote(parts.username), "secret_access_key": unquote(parts.password)}
        self._settings: dict[str, Any] = {
            "bucket": bucket,
            "prefix": prefix or None,
            "config": config,
            "client_options": {"timeout": timedelta(minutes=2)}
            | ({"allow_http": True} if endpoint.startswith("http://") else {}),
            # Callers retry with their own backoff, and report the outage meanwhile.
            "retry_config": {"max_retries": 2, "retry_timeout": timedelta(seconds=10)},
        }
        self._client: tuple[int, S3Store] | None = None

    @property
    def _bucket(self) -> S3Store:
        """The client of this process. Connections do not survive a fork."""
        if self._client is None or self._client[0] != os.getpid():
            self._client = os.getpid(), S3Store(**self._settings)
        return self._client[1]

    async def put(self, key: str, data: bytes | Iterable[bytes]) -> None:
        path, body = self._path(key), data if isinstance(data, bytes) else b"".join(data)
        with self._reporting():
            # A multipart upload would leave its parts in the bucket if the process crashed.
            await in_own_thread(lambda: self._bucket.put(path, body, use_multipart=False))

    async def get(self, key: str) -> bytes | None:
        path, data = self._path(key), None
        with self._reporting(missing_ok=True):
            data = await in_own_thread(lambda: self._bucket.get(path).bytes().to_bytes())
        return data  # noqa: RET504 (None if the object is missing)

    async def delete(self, key: str) -> None:
        path = self._path(key)
        with self._reporting(missing_ok=True):
            await in_own_thread(lambda: self._bucket.delete(path))

    async def list(self, folder: str) -> AsyncIterator[StoredObject]:
        path = self._path(folder)
        with self._reporting():
            pages = iter(self._bucket.list(path, chunk_size=1000))
            while page := await in_own_thread(lambda: next(pages, None)):
                for found in page:
                    key = found["path"].removeprefix(f"{self._mesh}/")
                    yield StoredObject(key, found["size"], found["last_modified"].timestamp())

    @contextmanager
    def _reporting(self, *, missing_ok: bool = False) -> Iterator[None]:
        try:
            yield
        except (BaseError, OSError, ValueError) as error:
            text = str(error)
            if not (missing_ok and isinstance(error, FileNotFoundError) and "NoSuchBucket" not in text):
                raise self._unavailable(_cause(text)) from None


def _cause(text: str) -> str:
    """Summarize an error of obstore. The full text can quote the signed request, including a session token."""
    if code := re.search(r"<Code>(\w+)</Code>", text):
        return f"the server replied {code[1]}"
    if status := re.search(r"status code: (\d{3}[\w ]*)", text):
        return f"the server replied {status[1]}"
    if reason := re.search(r"Connection refused|Connection reset|dns error|TimedOut|InvalidCertificate", text):
        return f"the request failed ({reason[0]})"
    return re.sub(r"\w+://\S+", "…", text.partition("\n")[0].partition("<")[0])[:200]
