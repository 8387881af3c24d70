"""`Content` survives JSON, and nothing else is taken for it."""

from __future__ import annotations

from pathlib import Path

import pytest

from streammesh.errors import InvalidPayload
from streammesh.serialization import codec
from streammesh.serialization.content import Content, contents_of


def test_a_file_keeps_its_bytes():
    sent = [Content(file=b"\xff\x00", name="chart.png"), Content("a caption")]
    received = contents_of(codec.decode(codec.encode(sent)))
    assert received == sent
    assert [content.file for content in received] == [b"\xff\x00", None]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({}, "exactly one of"),
        ({"text": "a", "data": 1}, "return a list for several"),
        ({"file": Path("chart.png")}, "use path.read_bytes"),
        ({"text": b"a"}, "takes a string, got bytes"),
    ],
)
def test_wrong_arguments_are_refused(arguments, message):
    with pytest.raises(InvalidPayload, match=message):
        Content(**arguments)


@pytest.mark.parametrize("fields", [{}, {"text": "a", "color": "red"}, {"base64": "not base64"}])
def test_a_lookalike_stays_plain_json(fields):
    assert contents_of({"kind": "streammesh.content", **fields}) is None
