"""The assembled Lua scripts, as Redis receives them."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from redis import Redis

from streammesh.store import scripts
from streammesh.store.scripts import load_script

LUA = Path(scripts.__file__).parents[1] / "lua"
NAMES = sorted(path.stem for path in LUA.glob("*.lua"))


@pytest.mark.parametrize("name", NAMES)
def test_script_includes_no_unused_library_function(name: str) -> None:
    code = re.sub(r"--.*", "", load_script(name).text)
    made = re.findall(r"if name == '(\w+)' then made = function\(", code)
    assert made
    assert [one for one in made if not re.search(rf"lib\.{one}\b", code)] == []


@pytest.mark.parametrize("name", sorted(path.stem for path in LUA.glob("quick/*.lua")))
def test_lua_script_preamble_uses_no_library_constants(name: str) -> None:
    """The linker leaves these variables out of quick parts and the value check."""
    before = load_script(name, checks_values=True).text.partition("\nlocal lib\n")[0]
    code = re.sub(r"'[^'\n]*'", "", re.sub(r"--.*", "", before))
    assert set(re.findall(r"\b[A-Z][A-Z_]+\b", code)) == {"ARGV", "KEYS", "TAG"}


def test_no_lua_variable_shadows_a_library_function() -> None:
    """It would be taken for the function."""
    functions = {
        name for file in LUA.glob("lib/*.lua") for name in re.findall(r"^local function (\w+)", file.read_text(), re.M)
    }
    made = r"\blocal ((?!function)[\w, ]+)|\bfor ([\w, ]+?) (?:in|=)|\bfunction\s*[\w.]*\(([\w, .]*)\)"
    assert [
        (file.name, word)
        for file in LUA.rglob("*.lua")
        for names in re.findall(made, re.sub(r"--.*", "", file.read_text()))
        for word in re.findall(r"\w+", " ".join(names))
        if word in functions
    ] == []


def test_every_script_loads_with_its_expected_digest(url: str) -> None:
    with Redis.from_url(url, decode_responses=True) as client:
        for name in NAMES:
            assert client.script_load(load_script(name).text) == load_script(name).digest
