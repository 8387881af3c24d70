"""The CLI reads files as editors, PowerShell and export tools write them."""

from __future__ import annotations

import io
import json
import sys
from pathlib import Path
from typing import Any

import click
import pytest

from streammesh.cli.commands.web import token_in
from streammesh.cli.input_files import read_json_records
from streammesh.cli.param_types import payload_of
from streammesh.client.settings import from_env
from streammesh.errors import ConfigError
from tests.cli.conftest import Cli

ENCODINGS = ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"]
PEOPLE = [{"name": "Zoë"}, {"name": "Müller"}]


def write(folder: Path, text: str, encoding: str = "utf-8") -> Path:
    path = folder / "input"
    path.write_bytes(text.encode(encoding))
    return path


def enqueued_payloads(cli: Cli, ids: list[str]) -> list[Any]:
    return [cli.ok("task", "show", id, "--json").json["payload"] for id in ids]


@pytest.mark.parametrize("encoding", ENCODINGS)
def test_all_file_readers_decode_common_encodings(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, encoding: str
) -> None:
    assert token_in(write(tmp_path, "sample-token\r\n", encoding)) == "sample-token"
    url_file = write(tmp_path, "memory://\r\n", encoding)
    assert from_env({"STREAMMESH_REDIS_URL_FILE": str(url_file)}).url == "memory://"

    path = write(tmp_path, '{"name": "Zoë"}\r\n', encoding)
    assert payload_of(f"@{path}", []) == PEOPLE[0]
    with path.open(encoding="utf-8") as stdin:
        monkeypatch.setattr(sys, "stdin", stdin)
        assert payload_of("-", []) == PEOPLE[0]

    write(tmp_path, '{"name": "Zoë"}\r\n\r\n{"name": "Müller"}\r\n', encoding)
    with path.open(encoding="utf-8") as stdin:
        monkeypatch.setattr(sys, "stdin", stdin)
        for source in (f"@{path}", "-"):
            assert [json.loads(text) for _, _, text in read_json_records(source, "payloads")] == PEOPLE


def test_undecodable_secret_is_reported_without_its_content(tmp_path: Path) -> None:
    path = write(tmp_path, "redis://:geheimß@localhost", "cp1252")
    with pytest.raises(click.UsageError, match="not UTF-8") as token_error:
        token_in(path)
    with pytest.raises(ConfigError, match="not UTF-8") as url_error:
        from_env({"STREAMMESH_REDIS_URL_FILE": str(path)})
    for message in (str(token_error.value), str(url_error.value)):
        assert str(path) in message
        assert "geheim" not in message


def test_empty_payload_file_enqueues_nothing(cli: Cli, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = write(tmp_path, "\r\n", "utf-8-sig")
    outcome = cli("enqueue", "greet", "-p", f"@{path}")
    assert (outcome.code, outcome.out) == (2, "")
    assert f"{path} is empty" in outcome.err
    assert "the input is empty" in cli.ok("enqueue", "greet", "--lines", "-p", f"@{path}").err
    assert payload_of(None, [f"text=@{write(tmp_path, '')}"]) == {"text": ""}
    monkeypatch.setattr(sys, "stdin", io.StringIO(""))
    with pytest.raises(click.UsageError, match="standard input is empty"):
        payload_of("-", [])


@pytest.mark.parametrize("indent", [None, 2])
def test_lines_option_accepts_a_json_array(cli: Cli, tmp_path: Path, indent: int | None) -> None:
    path = write(tmp_path, json.dumps([PEOPLE[0], 7, PEOPLE[1]], indent=indent), "utf-16")
    outcome = cli("enqueue", "greet", "--lines", "-p", f"@{path}")
    assert enqueued_payloads(cli, outcome.lines) == PEOPLE
    assert outcome.code == 2
    assert "part of the input was not enqueued: item 2;" in outcome.err


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ('// export\n[\n{"n": 1},\n{"n": 2}\n]', "JSON array"),
        ('[\n{"n": 1},\n{"n": 2}\n', "JSON array"),
        ('{\n "rows": [\n  {"n": 1}\n ]\n}\n', "jq -c"),
    ],
)
def test_lines_option_rejects_multiline_json_without_enqueueing_any_part(cli: Cli, text: str, cause: str) -> None:
    outcome = cli("enqueue", "greet", "--lines", stdin=text)
    assert (outcome.code, outcome.out) == (2, "")
    assert cause in outcome.err
