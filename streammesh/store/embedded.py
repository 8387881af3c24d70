"""A local Valkey or Redis server, started on first use: ``embedded://DIR``.

All processes that name the same DIR share one server on a Unix socket; its data (an append-only file, fsynced every
second) stays in DIR. The first process starts it, the last one stops it; a lock file orders both.

All of it belongs to one user of the machine: no other user can read the data, reach the socket, or put another server
or link in its place. A port is open to every user of the machine, so a server with a port wants a password; it is in
`DIR/password`, and clients that use ``embedded://DIR`` need not know it.
"""

from __future__ import annotations

import contextlib
import fcntl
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
from streammesh.store.server_binary import find_server

__all__ = [
    "Embedded",
]


#: The longest path that a Unix socket can have.
_LONGEST_SOCKET = 100

#: The files in a folder that holds nothing but a server.
_FILES = frozenset(("lock", "users", "password", "valkey.log", "valkey.sock", "appendonlydir"))


class Embedded:
    """The server of one folder. ``url`` is where it listens, once `start` has returned."""

    def __init__(self, folder: str | Path, *, port: int = 0) -> None:
        self.folder = Path(folder).expanduser().resolve()
        self.port = port
        path = self.folder / "valkey.sock"
        if len(str(path)) > _LONGEST_SOCKET:
            # Too long for a Unix socket: use a short name, which every process computes from the folder.
            digest = hashlib.sha256(str(self.folder).encode()).hexdigest()[:16]
            path = Path(tempfile.gettempdir()) / f"streammesh-{os.geteuid()}" / f"{digest}.sock"
        self.socket = path
        self._sharing: IO[str] | None = None
        self._server: subprocess.Popen[bytes] | None = None

    @staticmethod
    def at(url: str) -> Embedded:
        """The server that an ``embedded://`` URL names. Raises ConfigError."""
        folder, _, query = url.removeprefix("embedded://").partition("?")
        port = query.removeprefix("port=") if query.startswith("port=") else "0"
        if not folder or not port.isdigit():
            raise ConfigError(
                "embedded:// needs a folder, and may have a port: embedded://DIR or embedded://DIR?port=6379"
            )
        return Embedded(folder, port=int(port))

    @property
    def url(self) -> str:
        """The URL of its socket; it holds the password of a server that has one."""
        secret = self._secret()
        path = re.sub(r"[%?#@\[\]\s]", lambda sign: quote(sign[0]), str(self.socket))
        return f"unix://:{secret}@{path}" if secret else f"unix://{path}"

    @contextlib.contextmanager
    def _locked(self) -> Iterator[None]:
        _own(self.folder)
        if self.socket.parent != self.folder:
            _own(self.socket.parent)
        with _private(self.folder / "lock") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            yield

    def _secret(self) -> str:
        """The password of the server, '' where it has none."""
        try:
            with _private(self.folder / "password", create=False) as file:
                return file.read().strip()
        except FileNotFoundError:
            return ""

    def start(self, timeout: float = 20.0) -> None:
        """Make sure that the server runs. Raises ConfigError where there is no server to start, where the
        folder or the socket belongs to another user, and where it runs without the requested port;
        StoreUnavailable if it does not come up."""
        with self._locked():
            if self._sharing is None:
                # Locked until this process ends, in whatever way:
                # by this lock `release` sees that others still use the server.
                self._sharing = _private(self.folder / "users")
                fcntl.flock(self._sharing, fcntl.LOCK_SH)
            try:
                self._start(timeout)
            except BaseException:
                self._sharing.close()
                self._sharing = None
                raise

    def _start(self, timeout: float) -> None:
        if self.alive():
            if self.port and f"tcp_port:{self.port}\r".encode() not in self._say(b"INFO server\r\n"):
                raise ConfigError(
                    f"the server of {self.folder} is running without the port {self.port}; end those who use it, then "
                    "start anew"
                )
            return
        binary = find_server(self.folder)
        secret = self._secret()
        if self.port and not secret:
            secret = secrets.token_urlsafe(24)
            with _private(self.folder / "password") as file:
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
            "--daemonize",
            "no",
        ]
        with _private(log) as out:
            out.seek(0, os.SEEK_END)
            process = self._server = subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=out, stderr=out, start_new_session=True, umask=0o077
            )
        # Not on the command line, which every user of the machine can see.
        with contextlib.suppress(BrokenPipeError), process.stdin or contextlib.nullcontext() as words:
            if secret and words:
                words.write(f"requirepass {secret}\n".encode())
        end = time.monotonic() + timeout
        while not self.alive():
            if process.poll() is not None:
                raise StoreUnavailable(
                    f"the embedded server ended at once (code {process.returncode}); its log is {log}"
                )
            if time.monotonic() > end:
                process.terminate()
                raise StoreUnavailable(f"the embedded server did not answer within {timeout} s; its log is {log}")
            time.sleep(0.01)

    def alive(self) -> bool:
        """Whether a server answers at the socket and has loaded its data."""
        return self._say(b"PING\r\n").startswith(b"+PONG")

    def pid(self) -> int | None:
        """The server's process id, if it runs."""
        for line in self._say(b"INFO server\r\n").splitlines():
            if line.startswith(b"process_id:"):
                return int(line.partition(b":")[2])
        return None

    def release(self) -> bool:
        """Stop the server if no other client is connected; True when it was stopped."""
        stopped = self._stop_if_last()
        if self._server is not None:
            # Reap the server if it has ended.
            # Else it outlives this process on purpose, and Popen must not warn about it.
            self._server.returncode = self._server.wait(5) if stopped else 0
            self._server = None
        return stopped

    def _stop_if_last(self) -> bool:
        with self._locked():
            with self._sharing or contextlib.nullcontext() as sharing:
                self._sharing = None
                try:
                    if sharing is not None:
                        fcntl.flock(sharing, fcntl.LOCK_EX | fcntl.LOCK_NB)
                except BlockingIOError:
                    return False
            clients = self._say(b"CLIENT LIST\r\n")
            # One line is the asking connection itself; other connections of this process may need a moment to close.
            patience = time.monotonic() + 1.0
            while clients.count(b"\nid=") > 1 and time.monotonic() < patience:
                time.sleep(0.02)
                clients = self._say(b"CLIENT LIST\r\n")
            if not clients or clients.count(b"\nid=") > 1:
                return False
            self._say(b"SHUTDOWN NOSAVE\r\n")
            end = time.monotonic() + 5
            while self.alive() and time.monotonic() < end:
                time.sleep(0.01)
            return True

    def _say(self, command: bytes) -> bytes:
        """The reply to one command; b'' where nobody answers. Raises ConfigError for a server of another user."""
        try:
            secret = self._secret()
            with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as link:
                link.settimeout(2.0)
                link.connect(str(self.socket))
                if _listener(link) not in (None, os.geteuid()):
                    raise ConfigError(
                        f"the server at {self.socket} is another user's; remove that socket, or use another folder"
                    )
                with link.makefile("rwb") as talk:
                    talk.write((f"AUTH {secret}\r\n".encode() if secret else b"") + command)
                    talk.flush()
                    if secret:
                        talk.readline()
                    reply = talk.readline()
                    if reply.startswith(b"-NOAUTH"):
                        raise ConfigError(
                            f"the server of {self.folder} wants the password that {self.folder}/password held; put it "
                            "back"
                        )
                    return b"\n" + talk.read(int(reply[1:]) + 2) if reply[:1] == b"$" else reply
        except OSError:
            return b""


def _own(folder: Path) -> None:
    """Make sure that the folder is there, is ours, and that nobody else may write in it. Raises ConfigError."""
    try:
        folder.parent.mkdir(parents=True, exist_ok=True)
        with contextlib.suppress(FileExistsError):
            folder.mkdir(mode=0o700)
        seen = folder.lstat()
        if not stat.S_ISDIR(seen.st_mode):
            raise ConfigError(f"embedded://{folder} is no usable folder: it is something else")
        if seen.st_uid != os.geteuid():
            raise ConfigError(f"{folder} belongs to another user (uid {seen.st_uid}); use a folder of your own")
        if seen.st_mode & 0o077:
            if _FILES.issuperset(os.listdir(folder)):
                folder.chmod(0o700)
            elif seen.st_mode & 0o022:
                raise ConfigError(
                    f"others may write in {folder}; use a folder of its own for the server, or chmod go-w {folder}"
                )
    except OSError as error:
        raise ConfigError(f"embedded://{folder} is no usable folder: {error.strerror}") from None


def _private(path: Path, *, create: bool = True) -> IO[str]:
    """Open a file that only we may read, for reading and writing.
    Raises ConfigError for a link, and for a file of another user."""
    try:
        number = os.open(
            path, os.O_RDWR | os.O_NOFOLLOW | os.O_CLOEXEC | os.O_NONBLOCK | (os.O_CREAT if create else 0), 0o600
        )
    except FileNotFoundError:
        raise
    except OSError as error:
        raise ConfigError(f"{path} cannot be used: {error.strerror} (a link is not followed); remove it") from None
    seen = os.fstat(number)
    if not stat.S_ISREG(seen.st_mode) or seen.st_uid != os.geteuid():
        os.close(number)
        raise ConfigError(f"{path} is no file of yours; remove it")
    if seen.st_mode & 0o077:
        os.fchmod(number, 0o600)
    return os.fdopen(number, "r+", encoding="utf-8")


def _listener(link: socket.socket) -> int | None:
    """The user whose process listens at the other end; None where this system does not say."""
    if not hasattr(socket, "SO_PEERCRED"):
        return None
    who = link.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, struct.calcsize("3i"))
    return int(struct.unpack("3i", who)[1])
