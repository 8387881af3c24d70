"""The Lua scripts of `lua/`, read once, each with the files of `lua/lib/` that it uses put before it."""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass
from functools import cache
from hashlib import sha1
from importlib import resources

from streammesh.store.long_calls import UNPACK

__all__ = [
    "Script",
    "load_script",
]


@dataclass(frozen=True, slots=True)
class Script:
    """One Lua script: its name, its whole text, and the digest that EVALSHA wants.

    One that ``reads`` writes nothing, and a user who may only read can call it.
    """

    name: str
    text: str
    digest: str
    reads: bool = False

    @property
    def by_digest(self) -> str:
        """The command that calls it by its digest."""
        return "EVALSHA_RO" if self.reads else "EVALSHA"

    @property
    def by_text(self) -> str:
        """The command that brings its text along."""
        return "EVAL_RO" if self.reads else "EVAL"


@cache
def _sources() -> dict[str, str]:
    """Every file of lua/ by its name, those of lua/lib/ as ``lib/<name>``.
    The first script reads them all: later the disk may have another version, or none."""
    folder = resources.files("streammesh") / "lua"
    return {
        f"{where}{file.name.removesuffix('.lua')}": file.read_text(encoding="utf-8")
        for where, place in (("", folder), ("lib/", folder / "lib"))
        for file in place.iterdir()
        if file.name.endswith(".lua")
    }


@cache
def _named(text: str, word: str) -> list[str]:
    """The files that the lines ``-- <word> a, b`` in the head of a script name."""
    return [name for line in re.findall(rf"^-- {word} (.+)$", text, re.MULTILINE) for name in line.split(", ")]


def _used(text: str) -> list[str]:
    """The files of lua/lib/ that a script uses, directly or through others, each after those that it uses itself."""
    found: dict[str, None] = {}

    def add(name: str) -> None:
        if name in found:
            return
        source = _sources()[f"lib/{name}"]
        for other in _named(source, "Uses"):
            add(other)
        found[name] = None
        for other in _named(source, "Ends with"):
            add(other)

    add("core")
    for name in _named(text, "Uses"):
        add(name)
    return list(found)


#: Comments and strings of Lua, and names that are neither fields nor keys.
_WORDS = re.compile(r"""(--.*|'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*"|(?<![\w.:])[a-z]\w*\b(?!\s*=[^=]))""")
_FUNCTION = re.compile(r"^local function (\w+)\(", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class _Part:
    """A local function of a file, or, without a ``name``, all between two of them; and the ``words`` in it."""

    name: str
    source: str
    words: frozenset[str]


@cache
def _shared_functions() -> frozenset[str]:
    """The functions of lua/lib/. No variable of a script has the name of one."""
    return frozenset(
        name for file, text in _sources().items() if file.startswith("lib/") for name in _FUNCTION.findall(text)
    )


@cache
def _parts(file: str) -> tuple[_Part, ...]:
    """A file in parts, without its `#!lua` line; they call shared functions as members of a table `lib`.
    Scripts share most files, and each is taken apart once: that takes longer than to put a script together."""
    text, shared, parts = _sources()[file], _shared_functions(), []
    in_library = file.startswith("lib/")
    if not in_library:
        # Its own function comes before one of a file that it does not use.
        shared -= set(_FUNCTION.findall(text))
    name, source = "", ""

    def end() -> None:
        made = source.replace(f"local function {name}", "function", 1) if name and in_library else source
        pieces = _WORDS.split(made)
        words = frozenset(pieces[1::2])
        pieces[1::2] = [f"lib.{word}" if word in shared else word for word in pieces[1::2]]
        parts.append(_Part(name, "".join(pieces), words))

    for line in text.splitlines(keepends=True):
        if line.startswith("#!"):
            continue
        begun = _FUNCTION.match(line)
        if begun:
            end()
            name, source = begun[1], ""
        source += line
        code = line.partition("--")[0].rstrip()
        if name and (re.match(r"end\b", code) or (begun and re.search(r"\bend$", code))):
            end()
            name, source = "", ""
    end()
    return tuple(parts)


def _needed(parts: Iterable[_Part]) -> set[str]:
    """The functions among ``parts`` that are named outside of functions, or by one that is needed itself."""
    functions = {part.name: part.words for part in parts if part.name}
    needed: set[str] = set()
    found = {word for part in parts if not part.name for word in part.words}
    while found := (found & functions.keys()) - needed:
        needed |= found
        found = {word for name in found for word in functions[name]}
    return needed


@cache
def load_script(name: str, *, shebang: bool = True, movable: bool = False) -> Script:
    """The script `lua/<name>.lua`: its `#!lua` line, then the files of `lua/lib/` that it uses, then its body.

    ``shebang=False`` leaves the first line out, for fakeredis, which does not know it. ``movable`` is for meshes under
    test: their clock may be ahead of the server's.
    """
    first, _, body = _sources()[name].partition("\n")
    core, *used = _used(body)
    library = [part for one in (core, *(["test_clock"] if movable else []), *used) for part in _parts(f"lib/{one}")]
    own = _parts(name)
    needed = _needed([*library, *own])
    # The server makes all functions of a script anew in each call, and they would cost a short one more than its
    # commands: in most calls few of them are needed. So the table makes each when it is first named.
    made = [f"if name == '{part.name}' then made = {part.source}" for part in library if part.name in needed]
    text = "".join(
        (
            UNPACK,
            "local lib\n",
            *(part.source for part in library if not part.name),
            "lib = setmetatable({}, {__index = function(lib, name)\nlocal made\n",
            "else".join(made),
            "end\nlib[name] = made\nreturn made\nend})\n",
            *(part.source for part in own if not part.name or part.name in needed),
        )
    )
    text = (first + "\n" if shebang else "") + text
    return Script(name, text, sha1(text.encode()).hexdigest(), shebang and "no-writes" in first)
