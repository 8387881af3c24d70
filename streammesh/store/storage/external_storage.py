"""External storage for large values and archived runs: its interface, and the kind that is a directory."""

from __future__ import annotations

import hashlib
import io
import os
import re
import secrets
import time
import weakref
from abc import ABC, abstractmethod
from collections.abc import (
    AsyncGenerator,
    AsyncIterable,
    AsyncIterator,
    Callable,
    Collection,
    Iterable,
    MutableSequence,
)
from contextlib import aclosing, suppress
from pathlib import Path
from typing import NamedTuple, TypeVar
from urllib.parse import unquote

from streammesh.errors import StorageUnavailable
from streammesh.posix_features import HAS_POSIX
from streammesh.store.call_in_thread import in_own_thread
from streammesh.store.storage.stream_to_thread import consume_in_thread

_T = TypeVar("_T")
_KEY = re.compile(r"[\w~-][\w.~-]*(/[\w~-][\w.~-]*)*", re.ASCII)
_SAFE_NAME = re.compile(r"[a-z0-9][a-z0-9_-]{0,99}")
#: A temporary file that has not changed for this many seconds was left by a crashed writer.
STALE_AFTER_S = 3600.0
#: An erasure cannot wait that long. If the writer is alive after all, its write fails and is repeated.
IDLE_AFTER_S = 2.0
#: The object that says which mesh a storage belongs to.
MARKER = "mesh.json"
#: The approximate size of the blocks that `ExternalStorage.read` yields.
BLOCK_BYTES = 256 * 1024
#: If the storage has an asynchronous replica, a write counts as safe once it has lasted for this many seconds.
REPLICA_LAG_S = 30.0
Content = bytes | Iterable[bytes] | AsyncIterable[bytes]


class StoredObject(NamedTuple):
    key: str
    size: int
    #: Seconds since the epoch, by the storage's clock.
    modified: float


class RunQuery(NamedTuple):
    """Narrows a search of the archive. An empty value sets no condition. Times are ISO 8601."""

    states: Collection[str] = ()
    workflow: str = ""
    headers: Collection[tuple[str, str]] = ()
    prefix: str = ""
    since: str = ""
    until: str = ""
    ended_since: str = ""
    ended_until: str = ""
    top_level: bool = False
    #: Only the run that its ID opens.
    latest: bool = False


def safe_name(text: str) -> str:
    """Return a path segment for ``text``. Different texts get different segments, even if the disk ignores case."""
    if _SAFE_NAME.fullmatch(text):
        return text
    digest = hashlib.sha256(text.encode(errors="surrogatepass")).hexdigest()[:32]
    return f"{re.sub(r'[^a-z0-9_-]', '_', text.lower())[:100]}~{digest}"


def has_start(name: str, starts: Collection[str]) -> bool:
    """Return whether ``name``, followed by a slash, begins with one of ``starts``, which can be a large set."""
    return any(f"{name}/"[:length] in starts for length in range(len(name) + 2))


class ExternalStorage(ABC):
    """The objects of one mesh. Every method raises `StorageUnavailable` if the storage cannot be used."""

    #: Whether the storage is a database, which has `find` and may have a `lag`.
    indexed = False

    def __init__(self, url: str, where: str, namespace: str) -> None:
        #: The configured URL, which may contain a secret. Messages use ``where``.
        self.url = url
        self.where = where
        self.namespace = namespace
        self.folder = safe_name(namespace)
        #: Whether the storage is known to have a marker.
        self.marked = False

    @abstractmethod
    async def put(self, key: str, data: Content, *, replace: bool = True) -> None:
        """Write an object, atomically and durably.

        An async iterable is streamed with bounded memory. If it raises, nothing is written and its error propagates.
        Without ``replace``, an existing object makes the write fail, if the storage can check that atomically.
        """

    @abstractmethod
    async def read(self, key: str, start: int = 0) -> AsyncGenerator[bytes, None] | None:
        """Return the blocks of an object from the offset ``start``, or None if the object does not exist."""

    async def get(self, key: str) -> bytes | None:
        """Return an object, or None if it does not exist."""
        blocks = await self.read(key)
        if blocks is None:
            return None
        # Unlike a join, this needs no second copy.
        data = io.BytesIO()
        async with aclosing(blocks):
            async for block in blocks:
                data.write(block)
        return data.getvalue()

    async def exists(self, key: str) -> bool:
        return await self.read(key) is not None

    @abstractmethod
    async def delete(self, key: str) -> None:
        """Delete an object if it exists."""

    @abstractmethod
    def list(self, folder: str, starts: Collection[str] = ("",)) -> AsyncIterator[StoredObject]:
        """Yield the objects below ``folder`` whose first path segment passes `has_start`, in any order."""

    def find(self, query: RunQuery) -> AsyncIterator[tuple[str, str | None]]:
        """Yield the key and first line of at least the matching runs, newest first. A damaged object has no line."""
        raise TypeError(f"{self!r} has no index")

    async def lag(self) -> float:
        """Return for how many seconds a failover could undo a confirmed write or deletion."""
        return 0.0

    async def close(self) -> None:  # noqa: B027 (only a database has connections)
        """Close the connections. A later call opens new ones."""

    async def remove_remains(self, folders: Iterable[str]) -> None:  # noqa: B027 (a bucket has none)
        """Remove what is not an object: those of ``folders`` that are empty, and the files of crashed writers."""

    async def verify(self, *, owner: bool = False) -> None:  # noqa: B027 (a backend alone has no mesh to check)
        """Check that the storage belongs to this mesh. With ``owner``, also that this Redis may archive and delete."""

    def _path(self, key: str) -> str:
        if not _KEY.fullmatch(key):
            raise ValueError(f"invalid storage key {key!r}")
        return f"{self.folder}/{key}"

    def unavailable(self, cause: str) -> StorageUnavailable:
        return StorageUnavailable(f"the external storage at {self.where} is unavailable: {cause}")

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.where})"


class DirectoryStorage(ExternalStorage):
    """Objects as files. The root is never created, and nothing is written to a mount point that has lost its marker."""

    def __init__(self, url: str, namespace: str) -> None:
        path = unquote(url.removeprefix("file://"))
        # In file:///C:/data, the slash before the drive is not part of the path.
        self._root = Path(path[1:] if os.path.splitdrive(path[1:])[0] else path)
        super().__init__(url, url, namespace)
        # No key starts with a dot, so temporary files are never listed.
        self._temporary = self._root / self.folder / ".tmp"
        self._next_cleanup = 0.0

    async def put(self, key: str, data: Content, *, replace: bool = True) -> None:
        path = self._root / self._path(key)

        def write(pieces: Iterable[bytes]) -> None:
            self._checked(lambda: self._write(path, pieces, replace))

        if isinstance(data, AsyncIterable):
            await consume_in_thread(data, write)
        else:
            await in_own_thread(lambda: write([data] if isinstance(data, bytes) else data))

    async def read(self, key: str, start: int = 0) -> AsyncGenerator[bytes, None] | None:
        path = self._root / self._path(key)

        async def blocks(file: _OpenFile) -> AsyncGenerator[bytes, None]:
            while not file.at_end and (block := await self._call(file.read_block, key)):
                yield block

        file = await self._call(lambda: _opened(path, start), key)
        return None if file is None else blocks(file)

    async def exists(self, key: str) -> bool:
        return await self._call((self._root / self._path(key)).exists, key)

    async def delete(self, key: str) -> None:
        path = self._root / self._path(key)
        await self._call(lambda: path.unlink(missing_ok=True))

    async def list(self, folder: str, starts: Collection[str] = ("",)) -> AsyncIterator[StoredObject]:
        folders = [(self._root / self._path(folder), starts)]
        while folders:
            for found in await self._call(lambda: self._scan(folders)):
                yield found

    async def remove_remains(self, folders: Iterable[str]) -> None:
        paths = [self._root / self._path(folder) for folder in folders]

        def remove() -> None:
            for path in paths:
                # The folder may be gone, or not be empty.
                with suppress(OSError):
                    path.rmdir()
            self._remove_stale_files(IDLE_AFTER_S)

        await self._call(remove)

    async def _call(self, work: Callable[[], _T], key: str = "") -> _T:
        return await in_own_thread(lambda: self._checked(work, key))

    def _checked(self, work: Callable[[], _T], key: str = "") -> _T:
        def require_mounted() -> None:
            # An unmounted volume leaves an empty mount point. A reader of the marker expects that.
            if self.marked and key != MARKER and not (self._root / self.folder / MARKER).exists():
                raise self.unavailable(
                    f"the marker file {self.folder}/{MARKER}, which identifies the mesh's storage, has disappeared; "
                    "check that the volume is still mounted"
                )

        try:
            if not self._root.is_dir():
                raise self.unavailable("the directory does not exist; create or mount it")
            require_mounted()
            result = work()
            require_mounted()
            return result
        except OSError as error:
            raise self.unavailable(str(error)) from None

    def _write(self, path: Path, pieces: Iterable[bytes], replace: bool) -> None:
        self._make(path.parent)
        self._make(self._temporary)
        if time.monotonic() >= self._next_cleanup:
            self._next_cleanup = time.monotonic() + STALE_AFTER_S
            self._remove_stale_files(STALE_AFTER_S)
        unfinished = self._temporary / f"{secrets.token_hex(8)}.tmp"
        try:
            with unfinished.open("xb") as file:
                file.writelines(pieces)
                file.flush()
                os.fsync(file.fileno())
            try:
                (os.replace if replace else os.link)(unfinished, path)
            except OSError:
                if path.exists():
                    raise
                # Some network file systems have no hard links.
                unfinished.replace(path)
        finally:
            unfinished.unlink(missing_ok=True)
        _sync(path.parent)

    def _remove_stale_files(self, age: float) -> None:
        for path in self._temporary.glob("*.tmp"):
            with suppress(OSError):
                if time.time() - path.stat().st_mtime > age:
                    path.unlink()

    def _make(self, folder: Path) -> None:
        if folder != self._root and not folder.is_dir():
            self._make(folder.parent)
            folder.mkdir(exist_ok=True)
            _sync(folder.parent)

    def _scan(self, folders: MutableSequence[tuple[Path, Collection[str]]]) -> Iterable[StoredObject]:
        """Return the files of the last of ``folders``, and replace that folder with its subfolders."""
        (folder, starts), found = folders.pop(), []
        names = os.listdir(folder) if folder.is_dir() else []
        for path in (folder / name for name in names if has_start(name, starts)):
            try:
                if path.is_dir():
                    folders.append((path, ("",)))
                elif _KEY.fullmatch(key := path.relative_to(self._root / self.folder).as_posix()):
                    status = path.stat()
                    found.append(StoredObject(key, status.st_size, status.st_mtime))
            except FileNotFoundError:
                continue
        return found


class _OpenFile:
    """Closes its file when it is dropped. A thread may still be using it after the caller was cancelled."""

    def __init__(self, path: Path, start: int) -> None:
        self._descriptor = os.open(path, os.O_RDONLY | getattr(os, "O_BINARY", 0))
        weakref.finalize(self, os.close, self._descriptor)
        self._offset, self._size = os.lseek(self._descriptor, start, os.SEEK_SET), os.fstat(self._descriptor).st_size

    @property
    def at_end(self) -> bool:
        return self._offset >= self._size

    def read_block(self) -> bytes:
        block = os.read(self._descriptor, BLOCK_BYTES)
        self._offset += len(block)
        return block


def _opened(path: Path, start: int) -> _OpenFile | None:
    try:
        return _OpenFile(path, start)
    except FileNotFoundError:
        return None


def _sync(folder: Path) -> None:
    if not HAS_POSIX:
        # Windows cannot open a directory.
        return
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
