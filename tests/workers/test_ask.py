"""The document search without its model. tests/ops/test_demo_ask.py runs it with the model."""

import hashlib
import os
import random
import sys
from types import SimpleNamespace

import numpy as np
import pytest

from streammesh import Reject
from streammesh.testing import working
from tests.support.seeds import SEED
from workers import document_folder
from workers.ask import embedder, encoder, index, specialists, workflow


@pytest.fixture(autouse=True)
def _index(tmp_path, monkeypatch):
    monkeypatch.setenv("ASK_INDEX", str(tmp_path / ".cache" / "index.db"))


def test_the_index_always_matches_the_folder_and_keeps_the_vectors_of_unchanged_files(tmp_path):
    choice, files = random.Random(SEED).choice, {}
    for _ in range(40):
        name, text = choice(["a.md", "b.txt", "c.rst"]), choice(["apple", "lemon", "binary\0", "", None])
        path, before = tmp_path / name, files.pop(name, None)
        path.unlink(missing_ok=True) if text is None else path.write_text(text)
        if text and text.isalpha():
            files[name] = text
        scanned = index.scan()
        assert len(scanned["unembedded"]) == scanned["changed"] == (name in files and text != before)
        with index.connect() as db:
            assert sorted(db.execute("SELECT path, text FROM passages")) == sorted(files.items())
            assert set(db.execute("SELECT rowid, text FROM words")) == set(db.execute("SELECT id, text FROM passages"))
            db.execute("UPDATE passages SET vectors = ''")


@pytest.mark.parametrize(
    ("path", "content"),
    [
        ("stray.txt", "The café’s open".encode() + b"\xa0"),
        ("windows.txt", "The café’s open".encode("cp1252")),
        ("wide.txt", "The café’s open".encode("utf-32")),
        ("section.html", "<p>if a<![b] c</p><![ x ]><p>The café’s open".encode()),
        ("unclosed.html", "<nav>Home<main>The café’s open".encode()),
        ("testing/notes.md", "The café’s open".encode()),
    ],
)
def test_untidy_files_are_read_and_a_file_without_text_is_named(tmp_path, path, content):
    (tmp_path / "testing").mkdir()
    (tmp_path / path).write_bytes(content)
    (tmp_path / "app.html").write_text("<script>render()</script>")
    assert index.scan()["skipped"] == {"app.html": "no text was found in it"}
    with index.connect() as db:
        assert "The café’s open" in db.execute("SELECT text FROM passages").fetchone()[0]


def test_a_folder_that_cannot_be_listed_is_rejected_and_keeps_its_index(tmp_path, monkeypatch):
    (tmp_path / "ferry.txt").write_text("The ferry leaves at dawn.")
    index.scan()
    monkeypatch.setattr(document_folder, "ROOT", tmp_path / "unmounted")
    with pytest.raises(Reject, match=r"cannot list .*unmounted"):
        index.scan()
    with index.connect() as db:
        assert db.execute("SELECT path FROM passages").fetchall() == [("ferry.txt",)]


def test_a_file_name_that_json_cannot_hold_is_reported(tmp_path):
    (tmp_path / os.fsdecode(b"caf\xe9.txt")).write_text("Coffee")
    assert index.scan()["skipped"] == {"caf�.txt": "its name is not UTF-8"}


async def test_questions_are_text_and_may_have_no_answer(mesh, tmp_path):
    (tmp_path / "ferry.txt").write_text("The ferry leaves near the café.", encoding="utf-16")
    mesh.testing_hooks.replays_every_step = True
    async with working(mesh, workflow.agent, specialists.lexical):
        for question, count in {
            'NEAR("ferries" OR cafe*': 1,
            "How long is the ferry?": 1,
            "Giraffes?": 0,
            "Is it?": 0,
        }.items():
            found = await (await mesh.start("ask", question=question, keywords_only=True)).result(30)
            assert (len(found["passages"]), found["ballots"]) == (count, {"lexical": ["ferry.txt:1"] * count})


def test_the_vectors_of_an_earlier_model_are_discarded(tmp_path):
    text = "The ferry leaves at dawn."
    (tmp_path / "ferry.txt").write_text(text)
    index.scan()
    with index.connect() as db:  # as release 0.6 left it
        db.execute("UPDATE files SET digest = ?", [hashlib.sha256(text.encode()).hexdigest()])
        db.execute("UPDATE passages SET vectors = 'old'")
    assert len(index.scan()["unembedded"]) == 1
    with index.connect() as db:
        assert db.execute("SELECT vectors FROM passages").fetchall() == [(None,)]


async def test_passages_are_embedded_once_and_the_critic_reads_only_proposals(mesh, tmp_path, monkeypatch):
    read = []

    def load(self, max_tokens=encoder.MAX_TOKENS):
        self.max_tokens = max_tokens

    def encode(self, text):
        read.append((text, self.max_tokens))
        return np.eye(3, dtype=np.float32)[0 if "ferry" in text else 1 if "bakery" in text else 2]

    monkeypatch.setattr(encoder.Encoder, "__init__", load)
    monkeypatch.setattr(encoder.Encoder, "encode", encode)
    (tmp_path / "a.txt").write_text("The ferry leaves at dawn. The ferry returns at dusk.")
    (tmp_path / "b.txt").write_text("The bakery opens at six. The bakery closes at noon.")
    roles = (getattr(specialists, role) for role in workflow.ROLES)
    async with working(mesh, workflow.agent, embedder.agent, *roles):
        found = await (await mesh.start("ask", question="Which ferry?")).result(30)
        assert [passage["path"] for passage in found["passages"]] == ["a.txt"]
        [(passage, limit)] = [call for call in read if "bakery" in call[0]]
        assert passage.endswith(". bakery opens six bakery closes noon")
        assert limit == encoder.PASSAGE_TOKENS
        assert {("Which ferry?", encoder.MAX_TOKENS), ("The ferry returns at dusk.", encoder.MAX_TOKENS)} <= {*read}

        found = await (await mesh.start("ask", question="Who painted the dawn?")).result(30)
        assert (found["ballots"]["lexical"], found["ballots"]["sentence"], found["passages"]) == (["a.txt:1"], [], [])

        # No sentence is close, but one passage has all the words.
        found = await (await mesh.start("ask", question="dawn dusk")).result(30)
        assert [passage["path"] for passage in found["passages"]] == ["a.txt"]


def test_telemetry_is_off_before_onnxruntime_is_imported(monkeypatch):
    def find_spec(name, *_):
        if name == "onnxruntime":
            raise ImportError(f"telemetry off: {os.environ.get('ORT_DISABLE_TELEMETRY')}")

    monkeypatch.setattr(os, "environ", {})
    monkeypatch.delitem(sys.modules, "onnxruntime", raising=False)
    monkeypatch.setattr(sys, "meta_path", [SimpleNamespace(find_spec=find_spec), *sys.meta_path])
    with pytest.raises(ImportError, match="telemetry off: 1"):
        encoder.Encoder()
