"""A local Valkey or Redis server, started on first use: ``embedded://DIR``.

All processes that use the same DIR share one server on a Unix socket. Its append-only file stays in DIR and is synced
every second. The first process starts the server and the last one stops it. A lock file serializes both operations.

Other users of the machine cannot read the data, reach the socket, or substitute another server or a symlink. A TCP port
is open to all local users, so a server with a port requires a password. It is stored in `DIR/password`, where clients
that use ``embedded://DIR`` find it automatically.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import re
import secrets
import socket
import stat
import struct
import subprocess
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import IO
from urllib.parse import quote

from streammesh.errors import ConfigError, StoreUnavailable
from streammesh.posix_features import HAS_POSIX, require_posix
from streammesh.store.server_binary import find_server

if HAS_POSIX:
    import fcntl

_MAX_SOCKET_PATH = 100
#: How long a process without a URL waits for a `streammesh dev` that was started alongside it.
JOIN_TIMEOUT_S = 3.0

#: A directory with only these files belongs to the server, so its permissions may be tightened.
_SERVER_FILES = frozenset(("lock", "users", "looking", "password", "valkey.log", "valkey.sock", "appendonlydir"))


class Embedded:
    """The embedded server of one directory. ``url`` is valid once `start` has returned."""

    def __init__(self, folder: str | Path, *, port: int = 0) -> None:
        require_posix(
            "the embedded server, which is used if no Redis URL is set,",
            "run Redis in Docker or WSL, and set STREAMMESH_REDIS_URL=redis://127.0.0.1:6379",
        )
        self.folder = Path(folder).expanduser().resolve()
        self.port = port
        path = self.folder / "valkey.sock"
        if len(str(path)) > _MAX_SOCKET_PATH:
            # Fall back to a short path that every process derives from the directory.
            digest = hashlib.sha256(str(self.folder).encode()).hexdigest()[:16]
            path = Path(tempfile.gettempdir()) / f"streammesh-{os.geteuid()}" / f"{digest}.sock"
        self.socket = path
        self._users_lock: IO[str] | None = None
        self._server: subprocess.Popen[bytes] | None = None

    @staticmethod
    def at(url: str) -> Embedded:
        """Parse an ``embedded://`` URL. Raises ConfigError."""
        folder, _, query = url.removeprefix("embedded://").partition("?")
        port = query.removeprefix("port=") if query.startswith("port=") else "0"
        if not folder or not port.isdigit():
            raise ConfigError(
                "embedded:// needs a directory, optionally with a port; use embedded://DIR or embedded://DIR?port=6379"
            )
        return Embedded(folder, port=int(port))

    @property
    def url(self) -> str:
        """The socket URL, including the password if the server has one."""
        secret = self._secret()
        path = re.sub(r"[%?#@\[\]\s]", lambda match: quote(match[0]), str(self.socket))
        return f"unix://:{secret}@{path}" if secret else f"unix://{path}"

    @contextlib.contextmanager
    def _locked(self) -> Iterator[None]:
        _ensure_private_directory(self.folder)
        if self.socket.parent != self.folder:
            _ensure_private_directory(self.socket.parent)
        with _open_private(self.folder / "lock") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            yield

    def _secret(self) -> str:
        """Return the server's password, or '' if it has none."""
        try:
            with _open_private(self.folder / "password", create=False) as file:
                return file.read().strip()
        except FileNotFoundError:
            return ""

    def require_in_use(self) -> None:
        """For a process without a URL: raise ConfigError unless another process is using the server for work."""
        deadline = time.monotonic() + JOIN_TIMEOUT_S
        while not self._in_use():
            if time.monotonic() > deadline:
                raise ConfigError(
                    f"no Redis URL is set, and `streammesh dev` is not running in {self.folder.parent}. Set "
                    "STREAMMESH_REDIS_URL=redis://HOST:6379. For development, run `streammesh dev` in that directory, "
                    "or set STREAMMESH_EMBEDDED=1 to start a local server on demand"
                )
            time.sleep(0.05)

    def _in_use(self) -> bool:
        """A server that a crashed process has left, or that was started only to be read, has no agents."""
        if not os.path.exists(self.socket):
            return False
        with self._locked():
            return self._has_users() and not (self.folder / "looking").exists()

    def _has_users(self) -> bool:
        """Return whether any client holds the shared lock. Call it only within `_locked`."""
        with _open_private(self.folder / "users") as users:
            try:
                fcntl.flock(users, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                return True
        return False

    def start(self, timeout: float = 20.0, *, looking: bool = False) -> None:
        """Start the server unless it is already running. ``looking`` is for a client that accepts no work.

        Raises ConfigError if no server program is found, if another user owns the directory or socket, or if the server
        is running without the requested port. Raises StoreUnavailable if it fails to start.
        """
        with self._locked():
            if not looking:
                (self.folder / "looking").unlink(missing_ok=True)
            elif not self._has_users():
                _open_private(self.folder / "looking").close()
            if self._users_lock is None:
                # This shared lock tells `release` in other processes that the server is in use. A crash frees it.
                self._users_lock = _open_private(self.folder / "users")
                fcntl.flock(self._users_lock, fcntl.LOCK_SH)
            try:
                self._start(timeout)
            except BaseException:
                self._users_lock.close()
                self._users_lock = None
                raise

    def _start(self, timeout: float) -> None:
        if self.alive():
            if self.port and f"tcp_port:{self.port}\r".encode() not in self._command(b"INFO server\r\n"):
                raise ConfigError(
                    f"the embedded server in {self.folder} is already running and does not listen on port "
                    f"{self.port}; stop the processes that use this server, then try again"
                )
            return
        binary = find_server(self.folder)
        secret = self._secret()
        if self.port and not secret:
            secret = secrets.token_urlsafe(24)
            with _open_private(self.folder / "password") as file:
                file.write(secret + "\n")
        self.socket.unlink(missing_ok=True)
        log = self.folder / "valkey.log"
        command = [
            binary,
            "-",
            "--port",
            str(self.port),
            "--bind",
            "127.0.0.1",
            "--unixsocket",
            str(self.socket),
            "--unixsocketperm",
            "700",
            "--dir",
            str(self.folder),
            "--appendonly",
            "yes",
            "--appendfsync",
            "everysec",
            "--save",
            "",
            "--maxmemory-policy",
            "noeviction",
            "--hash-max-listpack-value",
            "1024",
            "--daemonize",
            "no",
        ]
        with _open_private(log) as out:
            out.seek(0, os.SEEK_END)
            process = self._server = subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=out, stderr=out, start_new_session=True, umask=0o077
            )
        # Pass the password on stdin, because every local user can see the command line.
        with contextlib.suppress(BrokenPipeError), process.stdin or contextlib.nullcontext() as stdin:
            if secret and stdin:
                stdin.write(f"requirepass {secret}\n".encode())
        deadline = time.monotonic() + timeout
        while not self.alive():
            if process.poll() is not None:
                raise StoreUnavailable(
                    f"the embedded server exited during startup (code {process.returncode}); its log is {log}"
                )
            if time.monotonic() > deadline:
                process.terminate()
                raise StoreUnavailable(f"the embedded server did not answer within {timeout} s; its log is {log}")
            time.sleep(0.01)

    def alive(self) -> bool:
        """Return True if the server answers and has loaded its data."""
        return self._command(b"PING\r\n").startswith(b"+PONG")

    def release(self) -> bool:
        """Stop the server if no other client is using it. Returns True if it was stopped."""
        # A client that never got to use the server must not create its directory.
        stopped = bool(self._users_lock or self._server) and self._stop_if_last()
        if self._server is not None:
            # Reap a stopped server. A running one is meant to outlive this process, so silence Popen's warning.
            self._server.returncode = self._server.wait(5) if stopped else 0
            self._server = None
        return stopped

    def _stop_if_last(self) -> bool:
        with self._locked():
            with self._users_lock or contextlib.nullcontext() as users_lock:
                self._users_lock = None
                try:
                    if users_lock is not None:
                        fcntl.flock(users_lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                except BlockingIOError:
                    return False
            clients = self._command(b"CLIENT LIST\r\n")
            # One line is this connection. The process's other connections may need a moment to close.
            close_deadline = time.monotonic() + 1.0
            while clients.count(b"\nid=") > 1 and time.monotonic() < close_deadline:
                time.sleep(0.02)
                clients = self._command(b"CLIENT LIST\r\n")
            if not clients or clients.count(b"\nid=") > 1:
                return False
            self._command(b"SHUTDOWN NOSAVE\r\n")
            stop_deadline = time.monotonic() + 5
            while self.alive() and time.monotonic() < stop_deadline:
                time.sleep(0.01)
            return True

    def _command(self, command: bytes) -> bytes:
        """Return the reply to a command, or b'' if there is no server. Raises ConfigError for another user's server."""
        try:
            secret = self._secret()
            with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as link:
                link.settimeout(2.0)
                link.connect(str(self.socket))
                if _peer_uid(link) not in (None, os.geteuid()):
                    raise ConfigError(
                        f"the server at {self.socket} belongs to another user; remove that socket, or use another "
                        "directory"
                    )
                with link.makefile("rwb") as stream:
                    stream.write((f"AUTH {secret}\r\n".encode() if secret else b"") + command)
                    stream.flush()
                    if secret:
                        stream.readline()
                    reply = stream.readline()
                    if reply.startswith(b"-NOAUTH"):
                        raise ConfigError(
                            f"the embedded server in {self.folder} requires a password, but {self.folder}/password is "
                            "missing or has changed; restore that file"
                        )
                    return b"\n" + stream.read(int(reply[1:]) + 2) if reply[:1] == b"$" else reply
        except OSError:
            return b""


def _ensure_private_directory(folder: Path) -> None:
    """Create the directory if needed, and check that only this user can write to it. Raises ConfigError."""
    try:
        folder.parent.mkdir(parents=True, exist_ok=True)
        with contextlib.suppress(FileExistsError):
            folder.mkdir(mode=0o700)
        status = folder.lstat()
        if not stat.S_ISDIR(status.st_mode):
            raise ConfigError(f"embedded://{folder} cannot be used: it is not a directory")
        if status.st_uid != os.geteuid():
            raise ConfigError(f"{folder} belongs to another user (uid {status.st_uid}); use a directory that you own")
        if status.st_mode & 0o077:
            if _SERVER_FILES.issuperset(os.listdir(folder)):
                folder.chmod(0o700)
            elif status.st_mode & 0o022:
                raise ConfigError(
                    f"other users can write to {folder}; use a dedicated directory, or run chmod go-w {folder}"
                )
    except OSError as error:
        raise ConfigError(f"embedded://{folder} cannot be used: {error.strerror}") from None


def _open_private(path: Path, *, create: bool = True) -> IO[str]:
    """Open an owner-only file for reading and writing. Raises ConfigError for a symlink or another user's file."""
    try:
        fd = os.open(
            path, os.O_RDWR | os.O_NOFOLLOW | os.O_CLOEXEC | os.O_NONBLOCK | (os.O_CREAT if create else 0), 0o600
        )
    except FileNotFoundError:
        raise
    except OSError as error:
        cause = "it is a symlink; remove the link" if os.path.islink(path) else error.strerror
        raise ConfigError(f"{path} cannot be used by the embedded server: {cause}") from None
    status = os.fstat(fd)
    if not stat.S_ISREG(status.st_mode) or status.st_uid != os.geteuid():
        os.close(fd)
        raise ConfigError(f"{path} is not a regular file that you own; remove it")
    if status.st_mode & 0o077:
        os.fchmod(fd, 0o600)
    return os.fdopen(fd, "r+", encoding="utf-8")


def _peer_uid(link: socket.socket) -> int | None:
    """Return the user ID of the process at the other end, or None if the platform does not report it."""
    if not hasattr(socket, "SO_PEERCRED"):
        return None
    peer = link.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, struct.calcsize("3i"))
    return int(struct.unpack("3i", peer)[1])
