"""File access restricted to the agent's document folder.

Payloads are untrusted, so they can select a document but not the root folder. The root is `STREAMMESH_DOCUMENTS`, which
defaults to the agent's working directory.
"""

import os
import stat
from pathlib import Path

from streammesh import Reject

__all__ = ["ROOT", "inside", "read"]

ROOT = Path(os.environ.get("STREAMMESH_DOCUMENTS") or ".")


def inside(*parts: str) -> Path:
    """Resolve a path relative to the root, following symlinks. Raises `Reject` if it is outside the root."""
    root = ROOT.resolve()
    try:
        path = root.joinpath(*parts).resolve()
    except (OSError, RuntimeError, ValueError) as error:
        raise Reject(f"{os.path.join(*parts)!r} is not a valid path: {error}") from None
    if not path.is_relative_to(root):
        raise Reject(f"{os.path.join(*parts)} leads out of the folder of documents, {root} (STREAMMESH_DOCUMENTS)")
    return path


def read(place: Path, limit: int) -> bytes:
    """Read up to ``limit`` bytes from a path returned by `inside`.

    Raises `Reject` for anything but a regular file, and `OSError` if the file cannot be read. Symlinks created since
    the path was resolved are not followed, and FIFOs and devices cannot block the call.
    """
    root = ROOT.resolve()
    flags = os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC
    parent_fd = os.open(root, flags | os.O_DIRECTORY)
    try:
        *folders, name = place.relative_to(root).parts or (".",)
        for folder in folders:
            child_fd = os.open(folder, flags | os.O_DIRECTORY, dir_fd=parent_fd)
            os.close(parent_fd)
            parent_fd = child_fd
        with open(os.open(name, flags | os.O_NONBLOCK | os.O_NOCTTY, dir_fd=parent_fd), "rb") as file:
            if not stat.S_ISREG(os.fstat(file.fileno()).st_mode):
                raise Reject(f"{place.name} is not a regular file")
            return file.read(limit)
    finally:
        os.close(parent_fd)
