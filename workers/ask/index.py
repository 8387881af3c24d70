"""The search index: a SQLite file with the passages of the document folder, their words and their vectors."""

import hashlib
import os
import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path, PurePath
from typing import Any

from streammesh import Reject
from workers import document_folder, reader
from workers.ask.encoder import MODEL, PASSAGE_TOKENS, WEIGHTS
from workers.text.passages import passages

EXTENSIONS = (*reader.EXTENSIONS, ".markdown", ".mdx", ".adoc", ".csv", ".tsv")
MAX_NAMED_SKIPS = 500
# AUTOINCREMENT never reuses an ID, so an ID in an open run cannot come to mean another passage.
SCHEMA = """
PRAGMA journal_mode = WAL;
CREATE TABLE IF NOT EXISTS files (path PRIMARY KEY, digest);
CREATE TABLE IF NOT EXISTS passages (id INTEGER PRIMARY KEY AUTOINCREMENT, path, line, title, text, vectors);
CREATE INDEX IF NOT EXISTS passages_by_path ON passages (path);
CREATE VIRTUAL TABLE IF NOT EXISTS words USING fts5 (title, text, tokenize = 'porter unicode61');
"""


def location() -> Path:
    """Return `ASK_INDEX`, or else a file for this document folder in the user's cache."""
    name = hashlib.sha256(bytes(document_folder.ROOT.resolve())).hexdigest()[:16]
    cache = Path(os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache"))
    return Path(os.environ.get("ASK_INDEX") or cache / "streammesh-ask" / f"{name}.db")


@contextmanager
def connect() -> Iterator[sqlite3.Connection]:
    """Open the index, and commit at the end of the block."""
    location().parent.mkdir(0o700, parents=True, exist_ok=True)
    with closing(sqlite3.connect(location(), timeout=60)) as db, db:
        yield db


def scan() -> dict[str, Any]:
    """Make the index match the folder. Return {files, changed, skipped, more_skipped, unembedded: [ID]}."""
    root = document_folder.inside(".")
    if not (root.is_dir() and os.access(root, os.R_OK | os.X_OK)):
        raise Reject(f"user {os.getuid()} cannot list {root}; check STREAMMESH_DOCUMENTS and the folder's permissions")
    paths, skipped = reader.walk(root, EXTENSIONS, tests=True)
    readable, changed = set(), 0
    with connect() as db:
        db.executescript(SCHEMA)
        for path in sorted(paths):
            try:
                text, _ = reader.decode(reader.read_bytes(path), path)
                changed += store(db, path, text)
                readable.add(path)
            except Reject as error:
                skipped.append((path, str(error)))
        for path in {path for (path,) in db.execute("SELECT path FROM files")} - readable:
            remove(db, path)
        unembedded = [id for (id,) in db.execute("SELECT id FROM passages WHERE vectors IS NULL")]
    skipped = [(path, why) for path, why in sorted(skipped) if why not in ("hidden", "empty")]
    named = dict(sorted(skipped, key=lambda skip: skip[1] == reader.OTHER_KIND)[:MAX_NAMED_SKIPS])
    counts = {"files": len(readable), "changed": changed, "more_skipped": len(skipped) - len(named)}
    return counts | {"skipped": named, "unembedded": unembedded}


def store(db: sqlite3.Connection, path: str, text: str) -> bool:
    """Replace a file's passages in one transaction. Return False if the file has not changed."""
    # Vectors of two models cannot be compared, so with another model or token limit every file counts as changed.
    digest, file = hashlib.sha256(f"{MODEL}/{WEIGHTS}/{PASSAGE_TOKENS}\n{text}".encode()).hexdigest(), PurePath(path)
    with db:
        db.execute("BEGIN IMMEDIATE")  # another question may be scanning too
        if db.execute("SELECT 1 FROM files WHERE path = ? AND digest = ?", (path, digest)).fetchone():
            return False
        remove(db, path)
        if not (found := passages(text, file.suffix[1:].lower())):
            raise Reject("no text was found in it")
        rows = [(path, item.line, f"{file.stem}: {item.heading}", item.text) for item in found]
        db.executemany("INSERT INTO passages (path, line, title, text) VALUES (?, ?, ?, ?)", rows)
        db.execute("INSERT INTO words (rowid, title, text) SELECT id, title, text FROM passages WHERE path = ?", [path])
        db.execute("INSERT INTO files VALUES (?, ?)", (path, digest))
    return True


def remove(db: sqlite3.Connection, path: str) -> None:
    db.execute("DELETE FROM words WHERE rowid IN (SELECT id FROM passages WHERE path = ?)", [path])
    db.execute("DELETE FROM passages WHERE path = ?", [path])
    db.execute("DELETE FROM files WHERE path = ?", [path])
