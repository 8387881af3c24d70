"""The reader lists the documents in a folder and extracts their text."""

import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from streammesh import Reject
from workers import document_folder, reader
from workers.reader import list_documents, read_document

ROOT = Path(__file__).resolve().parents[2]


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    files = {
        "b.md": "# Title\n\nSome text.",
        "a.TXT": "Text.",
        "deep/er/page.html": "<p>Hi.",
        "package/module.py": '"""Doc."""',
        "package/test_module.py": '"""Doc."""',
        "package/conftest.py": '"""Doc."""',
        "tests/notes.md": "Text.",
        ".hidden/notes.md": "Text.",
        ".notes.md": "Text.",
        "node_modules/lib/readme.md": "Text.",
        "empty.md": "",
        "huge.txt": "x" * 1_000_001,
        "picture.png": "...",
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    (tmp_path / "link.md").symlink_to(tmp_path / "b.md")
    return tmp_path


def test_listing_is_sorted_and_reports_skipped_files(folder: Path) -> None:
    assert list_documents(str(folder)) == {
        "folder": str(folder.resolve()),
        "documents": ["a.TXT", "b.md", "deep/er/page.html", "package/module.py"],
        "more": False,
        "skipped": {
            "a link": 1,
            "another kind of file": 1,
            "empty": 1,
            "hidden": 2,
            "installed or generated": 1,
            "larger than 1,000,000 bytes": 1,
            "tests": 3,
        },
        "skips": [
            {"path": ".hidden", "why": "hidden"},
            {"path": ".notes.md", "why": "hidden"},
            {"path": "empty.md", "why": "empty"},
            {"path": "huge.txt", "why": "larger than 1,000,000 bytes"},
            {"path": "link.md", "why": "a link"},
            {"path": "node_modules", "why": "installed or generated"},
            {"path": "package/conftest.py", "why": "tests"},
            {"path": "package/test_module.py", "why": "tests"},
            {"path": "tests", "why": "tests"},
        ],
    }


def test_listing_groups_documents_by_folder(tmp_path: Path) -> None:
    for name in ("a/b/1.md", "a/2.md", "a-b/3.md", "z.md"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text("Text.")
    listed = list_documents(str(tmp_path))["documents"]
    assert listed == ["z.md", "a/2.md", "a-b/3.md", "a/b/1.md"]
    for number, path in enumerate(listed):
        assert list_documents(str(tmp_path), after=path)["documents"] == listed[number + 1 :]


def test_normally_skipped_tests_folder_is_listed_if_requested_directly(folder: Path) -> None:
    assert list_documents(str(folder / "tests"))["documents"] == ["notes.md"]


def test_extensions_option_selects_other_file_types(folder: Path) -> None:
    assert list_documents(str(folder), extensions=[".PNG"])["documents"] == ["picture.png"]


def test_long_listing_is_paginated(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reader, "MAX_DOCUMENTS", 3)
    first = list_documents(str(folder))
    assert (len(first["documents"]), first["more"]) == (3, True)
    second = list_documents(str(folder), after=first["documents"][-1])
    assert (second["documents"], second["more"]) == (["package/module.py"], False)


def test_missing_folder_raises_reject(tmp_path: Path) -> None:
    with pytest.raises(Reject, match="no such folder"):
        list_documents(str(tmp_path / "nowhere"))


def test_document_record_has_title_text_and_path(folder: Path) -> None:
    assert read_document("b.md", folder=str(folder)) == {
        "path": "b.md",
        "title": "Title",
        "kind": "md",
        "text": "Title\n\nSome text.",
        "words": 3,
        "bytes": 19,
        "encoding": "utf-8",
        "truncated": False,
    }
    assert read_document(str(folder / "deep/er/page.html"))["text"] == "Hi."
    assert read_document("package/module.py", folder=str(folder))["title"] == "package.module: Doc"


@pytest.mark.parametrize(
    ("data", "encoding", "text"),
    [
        ("Grüße.".encode(), "utf-8", "Grüße."),
        (b"\xef\xbb\xbfMarked.", "utf-8", "Marked."),
        ("Grüße, 5 € – “net”.".encode("cp1252"), "cp1252", "Grüße, 5 € – “net”."),
        (b"Gr\xfc\xdfe.\x81", "latin-1", "Grüße.\x81"),
        ("Grüße.".encode("utf-16"), "utf-16", "Grüße."),
        (b"Two\r\nlines.\r\rMac.", "utf-8", "Two lines.\n\nMac."),
    ],
)
def test_encoding_is_detected(tmp_path: Path, data: bytes, encoding: str, text: str) -> None:
    (tmp_path / "a.txt").write_bytes(data)
    record = read_document("a.txt", folder=str(tmp_path))
    assert (record["encoding"], record["text"]) == (encoding, text)


@pytest.mark.parametrize("name", ["none.txt", "blank.txt", "code.py", "bare.html"])
def test_document_without_prose_has_zero_words(tmp_path: Path, name: str) -> None:
    contents = {"none.txt": "", "blank.txt": " \n\n", "code.py": "x = 1\n", "bare.html": "<script>x</script>"}
    (tmp_path / name).write_text(contents[name])
    record = read_document(name, folder=str(tmp_path))
    assert (record["text"], record["words"]) == ("", 0)
    assert record["title"]


@pytest.mark.parametrize(
    ("name", "data", "reason"),
    [
        ("gone.txt", None, "cannot read gone.txt: No such file"),
        ("image.txt", b"\x89PNG\0\0", "binary"),
        ("odd.txt", b"\xff\xfea\0b", "not valid utf-16"),
        ("two.py", b"print 'hi'\n", "cannot be parsed|can parse"),
        ("big.txt", b"x" * 1_000_001, "larger than 1,000,000 bytes"),
        ("../out.txt", None, "leads out of"),
        ("/etc/hostname", None, "leads out of"),
    ],
)
def test_unreadable_document_raises_reject_with_the_reason(
    tmp_path: Path, name: str, data: bytes | None, reason: str
) -> None:
    if data is not None:
        (tmp_path / name).write_bytes(data)
    with pytest.raises(Reject, match=reason):
        read_document(name, folder=str(tmp_path))


def test_long_text_is_cut_at_a_paragraph_and_marked_truncated(tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_text("One paragraph.\n\nSecond paragraph.\n\nThird paragraph.")
    record = read_document("a.txt", folder=str(tmp_path), max_text=40)
    assert record["text"] == "One paragraph.\n\nSecond paragraph."
    assert (record["truncated"], record["words"]) == (True, 6)


# -- the root of the operator


@pytest.fixture
def outside(tmp_path: Path) -> Path:
    """A file beside the root, with links to it from inside."""
    secret = tmp_path.with_name(f"{tmp_path.name}-secret")
    secret.mkdir()
    (secret / "secret.txt").write_text("a secret.")
    (tmp_path / "way").symlink_to(secret)
    (tmp_path / "out.txt").symlink_to(secret / "secret.txt")
    (tmp_path / "in.txt").symlink_to(tmp_path / "b.md")
    (tmp_path / "b.md").write_text("Some text.")
    return secret


@pytest.mark.parametrize(
    ("folder", "path"),
    [
        ("", "{out}/secret.txt"),
        ("{out}", "secret.txt"),
        ("/", "etc/passwd"),
        ("", "/etc/passwd"),
        ("..", "{out}"),
        ("", "way/secret.txt"),
        ("way", "secret.txt"),
        ("", "out.txt"),
        ("", "../{name}/secret.txt"),
        ("~", ".bashrc"),
        ("", "a\0b"),
        ("way/..", "b.md/../../x.md"),
        ("", "/proc/self/environ"),
        ("", "/proc/self/root/etc/passwd"),
    ],
)
def test_nothing_outside_of_the_root_is_read(outside: Path, folder: str, path: str) -> None:
    words = {"out": str(outside), "name": outside.name}
    with pytest.raises(Reject):
        read_document(path.format(**words), folder.format(**words))


@pytest.mark.parametrize("folder", ["/", "..", "way", "{out}", "~", "/etc", "sub/../.."])
def test_nothing_outside_of_the_root_is_listed(outside: Path, folder: str) -> None:
    with pytest.raises(Reject):
        list_documents(folder.format(out=outside))


def test_document_inside_the_root_is_readable_by_relative_or_absolute_path(outside: Path, tmp_path: Path) -> None:
    for folder, path in (
        ("", "b.md"),
        ("", "in.txt"),
        (str(tmp_path), "b.md"),
        ("", str(tmp_path / "b.md")),
        (".", "./b.md"),
    ):
        assert read_document(path, folder)["text"] == "Some text."
    assert list_documents("")["folder"] == str(tmp_path.resolve())


@pytest.mark.timeout(20)
def test_non_regular_file_raises_reject(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pipe.txt")
    (tmp_path / "folder.txt").mkdir()
    with socket.socket(socket.AF_UNIX) as listener:
        os.chdir(tmp_path)
        listener.bind("socket.txt")
        for name in ("pipe.txt", "folder.txt", "socket.txt", "."):
            with pytest.raises(Reject):
                read_document(name)
    assert list_documents("")["documents"] == []


def test_reading_fails_if_the_file_is_replaced_by_a_symlink_after_path_validation(
    outside: Path, tmp_path: Path
) -> None:
    """Looked at as a file, and a link by the time that it is opened."""
    place = document_folder.inside("b.md")
    place.unlink()
    place.symlink_to(outside / "secret.txt")
    with pytest.raises(OSError, match="symbolic links"):
        document_folder.read(place, 100)


def test_document_root_comes_from_the_environment_and_defaults_to_the_current_directory(tmp_path: Path) -> None:
    program = "from workers import document_folder; print(document_folder.ROOT)"
    for given, expected in (
        ({"STREAMMESH_DOCUMENTS": str(tmp_path)}, str(tmp_path)),
        ({}, "."),
        ({"STREAMMESH_DOCUMENTS": ""}, "."),
    ):
        ran = subprocess.run([sys.executable, "-c", program], env=given, cwd=ROOT, capture_output=True, text=True)
        assert ran.stdout.strip() == expected, ran.stderr
