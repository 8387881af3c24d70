"""The reader agent, which lists a folder (`list-documents`) and extracts a document's text (`read-document`).

It reads local files under `STREAMMESH_DOCUMENTS`, or under its working directory, and never executes them. All readers
in a mesh must see the same folder. An unreadable file raises `Reject`, so its task fails without a retry. A document
without prose is not an error, and returns `words` 0.
"""

import codecs
import os
from collections import Counter
from pathlib import Path, PurePath
from typing import Any

from streammesh import Agent, Reject
from workers.document_folder import inside, read
from workers.text import extraction
from workers.text.terms import words

EXTENSIONS = (".md", ".txt", ".rst", ".html", ".htm", ".py")
MAX_BYTES = 1_000_000  # larger files are skipped in listings and rejected when read
MAX_TEXT = 200_000  # characters; longer text is truncated at a paragraph boundary
MAX_DOCUMENTS = 4_000  # per listing, to stay within the result size limit
MAX_SKIPS = 100
TEST_FOLDERS = {"test", "tests", "testing", "testdata", "test_data", "fixtures", "idle_test"}
INSTALLED = {"site-packages", "dist-packages", "node_modules", "__pycache__"}
OTHER_KIND = "another kind of file"

TIMEOUT_S = 60.0

agent = Agent("reader", slots=4)


@agent.capability("list-documents", timeout=TIMEOUT_S)
def list_documents(folder: str, extensions: list[str] | None = None, after: str = "") -> dict[str, Any]:
    """List the readable documents in a folder, recursively and without following symlinks.

    Returns {folder, documents: [path inside folder], more: bool, skipped: {reason: count}, skips: [{path, why}]}.
    If `more` is true, call again with the last path as `after`. `skips` has at most 100 items and omits unsupported
    file types.
    """
    root = inside(folder)
    if not root.is_dir():
        raise Reject(f"no such folder: {folder}")
    documents, skips = walk(root, tuple(extension.lower() for extension in extensions or EXTENSIONS))
    remaining = sorted((path for path in documents if not after or sort_key(path) > sort_key(after)), key=sort_key)
    named = sorted(skip for skip in skips if skip[1] != OTHER_KIND)
    return {
        "folder": str(root),
        "documents": remaining[:MAX_DOCUMENTS],
        "more": len(remaining) > MAX_DOCUMENTS,
        "skipped": dict(sorted(Counter(why for _, why in skips).items())),
        "skips": [{"path": path, "why": why} for path, why in named[:MAX_SKIPS]],
    }


def walk(root: Path, extensions: tuple[str, ...], tests: bool = False) -> tuple[list[str], list[tuple[str, str]]]:
    """Return the documents' relative paths, and each skipped path with its reason. Skip test files unless `tests`."""
    documents: list[str] = []
    skips: list[tuple[str, str]] = []
    for directory, folders, files in os.walk(root):
        relative = PurePath(directory).relative_to(root)
        reasons = {name: reason_to_skip(Path(directory, name), extensions, tests) for name in [*folders, *files]}
        skips += [(bytes(relative / name).decode(errors="replace"), why) for name, why in reasons.items() if why]
        documents += [(relative / name).as_posix() for name in files if not reasons[name]]
        folders[:] = [name for name in folders if not reasons[name]]
    return documents, skips


def sort_key(path: str) -> tuple[str, str]:
    """Group documents by folder, with the top folder first."""
    return PurePath(path).parent.as_posix(), path


def reason_to_skip(path: Path, extensions: tuple[str, ...], tests: bool = False) -> str:
    """Return the reason to skip a file or folder, or "" if it should be read."""
    name = path.name.lower()
    if name.startswith("."):
        return "hidden"
    if path.is_symlink():
        return "a link"
    if name.encode(errors="replace").decode() != name:
        return "its name is not UTF-8"
    if path.is_dir():
        if not os.access(path, os.R_OK | os.X_OK):
            return "permission denied"
        return "tests" if name in TEST_FOLDERS and not tests else "installed or generated" if name in INSTALLED else ""
    if not name.endswith(extensions) or not path.is_file():
        return OTHER_KIND
    if not tests and (name.endswith("_test.py") or (name.endswith(".py") and name.startswith(("test_", "conftest.")))):
        return "tests"
    size = path.stat().st_size
    return f"larger than {MAX_BYTES:,} bytes" if size > MAX_BYTES else "empty" if size == 0 else ""


@agent.capability("read-document", timeout=TIMEOUT_S)
def read_document(path: str, folder: str = "", max_text: int = MAX_TEXT) -> dict[str, Any]:
    """Extract a document's title and clean text. If `folder` is given, `path` is relative to it and must stay in it.

    Returns {path, title, kind, text, words, bytes, encoding, truncated}. `words` counts the text before truncation.
    """
    data = read_bytes(path, folder)
    kind = PurePath(path).suffix.lower().removeprefix(".")
    text, encoding = decode(data, path)
    title, clean = extract(kind, data, text, path)
    kept = clean if len(clean) <= max_text else clean[: max(clean.rfind("\n\n", 0, max_text), 0)]
    return {
        "path": path,
        "title": title,
        "kind": kind,
        "text": kept,
        "words": len(words(clean)),
        "bytes": len(data),
        "encoding": encoding,
        "truncated": len(kept) < len(clean),
    }


def read_bytes(path: str, folder: str = "") -> bytes:
    """Return a document's content. Raises `Reject` with the reason if it cannot be read."""
    if folder and (PurePath(path).is_absolute() or ".." in PurePath(path).parts):
        raise Reject(f"{path} leads out of {folder}")
    resolved = inside(folder, path)
    if folder and not resolved.is_relative_to(inside(folder)):
        raise Reject(f"{path} leads out of {folder}")
    try:
        data = read(resolved, MAX_BYTES + 1)
    except OSError as error:
        raise Reject(f"cannot read {path}: {error.strerror}") from None
    if len(data) > MAX_BYTES:
        raise Reject(f"{path} is larger than {MAX_BYTES:,} bytes")
    return data


def extract(kind: str, data: bytes, text: str, path: str) -> tuple[str, str]:
    """Return the title and clean text, using the extractor for this file type."""
    name = PurePath(path).stem
    if kind in ("html", "htm"):
        return extraction.web_page(text, name)
    if kind != "py":
        return extraction.prose(text, name, "markdown" if kind == "md" else "plain")
    try:
        return extraction.python_module(data, extraction.module_name(path))
    except (SyntaxError, ValueError, RecursionError, MemoryError) as error:
        raise Reject(f"{path} is not source that this Python can parse: {error}") from None


def decode(data: bytes, path: str) -> tuple[str, str]:
    """Return the text and its encoding. Use the BOM, or try UTF-8, Windows-1252 and Latin-1. Reject binary data."""
    if data.startswith((codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE)):
        attempts = ["utf-32"]
    elif data.startswith((b"\xff\xfe", b"\xfe\xff")):
        attempts = ["utf-16"]
    elif b"\0" in data:
        raise Reject(f"{path} is binary, not text")
    else:
        attempts = ["utf-8-sig", "cp1252", "latin-1"]
        repaired = data.decode(errors="replace")
        if 0 < 2 * repaired.count("\ufffd") < len(repaired) - len(repaired.encode("ascii", "ignore")):
            data = repaired.encode()  # most of its special characters are valid UTF-8, so the others are stray bytes
    for encoding in attempts:
        try:
            return data.decode(encoding).replace("\r\n", "\n").replace("\r", "\n"), encoding.removesuffix("-sig")
        except UnicodeDecodeError:
            continue
    raise Reject(f"{path} has a {attempts[0]} byte order mark but is not valid {attempts[0]}")


if __name__ == "__main__":
    agent.run()
