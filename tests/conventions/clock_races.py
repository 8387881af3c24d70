"""Finds the tests whose result a short pause of the machine can decide, by reading their source.

A test is followed into the helpers, fixtures and constants that it names, and into the test programs that it starts.
A line whose interval cannot decide a result ends with `# no race: REASON`.
"""

from __future__ import annotations

import ast
import re
from pathlib import Path

#: A lease of less than three seconds, as an argument, default, constant or option.
_SHORT_LEASE = (
    r"""(?:\blease(?:: float)? ?= ?|\bLEASE = |(?:--|get\(")lease["', =]+)(?:[12](?:\.\d+)?|0\.\d+)s?(?![\w.]| ?\*)"""
)
_BOUNDS_ELAPSED_TIME = r"assert .*(?:monotonic\(\)|perf_counter\(\)|\.time\(\)|\belapsed\b|\btook\b)[^,\n]* <=? "
_RACE = re.compile(rf"(?:{_SHORT_LEASE}|{_BOUNDS_ELAPSED_TIME})(?!.*# no race: )")
_MARK = re.compile(r"(?m)^(?:@|pytestmark = |    pytest\.mark\.).*")


def _definitions(path: Path) -> dict[str, str]:
    """Return the source of each top-level name. That of an imported name is its dotted path."""
    source = path.read_text(encoding="utf-8")
    lines, found = source.split("\n"), {}
    for node in ast.parse(source).body:
        if isinstance(node, ast.ImportFrom):
            found |= {alias.asname or alias.name: f"{node.module}.{alias.name}" for alias in node.names}
            continue
        first = min(part.lineno for part in (node, *getattr(node, "decorator_list", ())))
        targets = getattr(node, "targets", None) or [getattr(node, "target", ast.Pass())]
        names = [part.id for target in targets for part in ast.walk(target) if isinstance(part, ast.Name)]
        found |= dict.fromkeys(names or [getattr(node, "name", "")], "\n".join(lines[first - 1 : node.end_lineno]))
    return found


class Suite:
    """The source of the tests below ``root``."""

    def __init__(self, root: Path) -> None:
        paths = sorted(root.glob("tests/**/*.py"))
        self._modules = {".".join(path.relative_to(root).with_suffix("").parts): _definitions(path) for path in paths}

    def marks(self) -> dict[str, set[str]]:
        """Return the marks of each test function, by its dotted path."""
        return {
            f"{module}.{name}": {
                mark
                for line in _MARK.findall(f"{text}\n{names.get('pytestmark', '')}")
                for mark in re.findall(r"mark\.(\w+)", line.partition("parametrize")[0])
            }
            for module, names in self._modules.items()
            for name, text in names.items()
            if name.startswith("test_") and ".test_" in module
        }

    def races(self) -> dict[str, str]:
        """Return the offending code for each test that runs alongside others in CI."""
        found, users = {}, {}
        for module, names in self._modules.items():
            for name, text in names.items():
                path = f"{module}.{name}"
                if race := _RACE.search(text):
                    found[path] = f"{race[0]} in {path}"
                local = (f"{module}.{word}" for word in names.keys() & re.findall(r"(?<![\w.])\w+", text))
                for used in (*local, *re.findall(r"\btests(?:\.\w+)+", text)):
                    users.setdefault(used, []).append(path)
                if not name.startswith("test_"):
                    users.setdefault(path, []).append(module)
        for used in (queue := list(found)):
            for user in users.get(used, ()):
                if user not in found:
                    found[user] = found[used]
                    queue.append(user)
        exempt = {"realtime", "slow", "docker"}
        return {test: found[test] for test, marks in self.marks().items() if test in found and not marks & exempt}
