"""Parsing of durations, timestamps, fields and payloads, and the errors for invalid values."""

from __future__ import annotations

from datetime import UTC, datetime
from pathlib import Path

import click
import pytest

from streammesh.cli.param_types import DURATION, MOMENT, UNTIL, header_pairs, payload_of
from streammesh.errors import InvalidPayload
from streammesh.text.printable import clean
from streammesh.wire.times import duration


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        ("90", 90),
        ("1.5", 1.5),
        ("250ms", 0.25),
        ("30s", 30),
        ("5m", 300),
        ("1h30m", 5400),
        ("2d", 172800),
        ("1w", 604800),
    ],
)
def test_durations_are_parsed_to_seconds(text: str, seconds: float) -> None:
    assert DURATION.convert(text, None, None) == pytest.approx(seconds)


@pytest.mark.parametrize("text", ["", "soon", "5 parsecs", "-5", "5m!", "1h 3x"])
def test_invalid_duration_error_shows_the_expected_format(text: str) -> None:
    with pytest.raises(click.BadParameter, match="is not a duration; expected seconds or"):
        DURATION.convert(text, None, None)


def test_parsed_timestamps_have_a_time_zone() -> None:
    assert MOMENT.convert("2030-01-02T03:04:05Z", None, None) == datetime(2030, 1, 2, 3, 4, 5, tzinfo=UTC)
    assert MOMENT.convert("2030-01-02T03:04:05", None, None).tzinfo is not None
    assert UNTIL.convert("2030-01-02", None, None).year == 2030
    assert UNTIL.convert("5m", None, None) == 300
    with pytest.raises(click.BadParameter, match="ISO 8601"):
        MOMENT.convert("tomorrow", None, None)


def test_payload_merges_fields_files_and_json(tmp_path: Path) -> None:
    text, data = tmp_path / "note.txt", tmp_path / "data.json"
    text.write_text("hello = world\n")
    data.write_text('{"a": [1, 2]}')
    fields = ["to=ada@example.com", "n:=3", "empty=", f"text=@{text}", f"data:=@{data}", "url=http://x/?a=b"]
    assert payload_of('{"n": 1, "kept": true}', fields) == {
        "n": 3,
        "kept": True,
        "to": "ada@example.com",
        "empty": "",
        "text": "hello = world\n",
        "data": {"a": [1, 2]},
        "url": "http://x/?a=b",
    }
    assert payload_of(f"@{data}", []) == {"a": [1, 2]}


@pytest.mark.parametrize(
    ("field", "says"),
    [
        ("name", "invalid payload argument 'name'; expected name=text"),
        ("=x", "invalid payload argument"),
        ("text=@nowhere.txt", "there is no file nowhere.txt; for text that starts with @, use text:="),
        ("data:=@nowhere.json", "cannot be read from nowhere.json: No such file"),
    ],
)
def test_invalid_field_raises_usage_error(field: str, says: str) -> None:
    with pytest.raises(click.UsageError, match=says):
        payload_of(None, [field])


def test_duplicate_field_raises_usage_error() -> None:
    with pytest.raises(click.UsageError, match="the field 'n' is given twice"):
        payload_of('{"n": 0}', ["n:=1", "n:=2"])


@pytest.mark.parametrize("text", ["[1]", "{", '{"a": NaN}', '{"a": 1, "a": 2}', "nonsense"])
def test_non_object_payload_raises_invalid_payload(text: str) -> None:
    with pytest.raises(InvalidPayload):
        payload_of(text, [])


def test_headers_are_parsed_and_validated() -> None:
    assert header_pairs(["a=b", "c=d=e"]) == {"a": "b", "c": "d=e"}
    assert header_pairs([]) is None
    with pytest.raises(click.UsageError, match="expected name=value"):
        header_pairs(["a"])
    with pytest.raises(click.UsageError, match="the header 'a' is given twice"):
        header_pairs(["a=1", "a=2"])


@pytest.mark.parametrize(
    ("seconds", "text"),
    [
        (0, "0s"),
        (0.04, "0s"),
        (3.21, "3.2s"),
        (9.96, "10s"),
        (59.6, "1m00s"),
        (192, "3m12s"),
        (7500, "2h05m"),
        (273600, "3d4h"),
        (None, ""),
    ],
)
def test_durations_are_formatted_for_humans(seconds: float | None, text: str) -> None:
    assert duration(seconds) == text


def test_control_characters_are_escaped_for_the_terminal() -> None:
    assert clean("a\x1b[31mb\x07\r\nc") == "a\\x1b[31mb\\x07\\r⏎c"
    assert clean("a\nb", lines=True) == "a\nb"
