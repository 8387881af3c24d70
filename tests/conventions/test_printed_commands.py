"""Every command that the package prints comes from `streammesh.text.commands`, and is one that the CLI has."""

import ast
import re
from pathlib import Path

import click
import pytest

from streammesh.cli.main import root
from tests.conventions.rules import sources

ROOT = Path(__file__).resolve().parents[2]
BUILDER = "streammesh/text/commands.py"
JOINED = "shlex.join(['streammesh'"
#: Programs that a text may name without a mesh, because it speaks of the program and offers nothing to paste.
PROGRAMS = {"agent", "dev", "serve", "web", "stubs", "rq bridge", "bulk", "erase"}


def commands(group, above):
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        yield above + name, command
        if isinstance(command, click.Group):
            yield from commands(command, f"{above}{name} ")


COMMANDS = dict(commands(root, ""))
NAMES = "|".join(sorted(COMMANDS, key=len, reverse=True))
#: A command's name, and the start of an option or of an inserted value if one follows.
MENTION = re.compile(rf"streammesh ({NAMES})\b(?![-/:])( ?$| -[-\w]+| \{{| %s| ' \.\.)?")


def texts(source):
    """Yield the strings of a module, with `{` for each inserted value. Docstrings and help texts are left out."""
    tree, skipped = ast.parse(source), set()
    for node in ast.walk(tree):
        if isinstance(node, ast.Expr):
            skipped.add(node.value)
        elif isinstance(node, ast.keyword) and node.arg in ("help", "epilog"):
            skipped.update(ast.walk(node.value))
        elif isinstance(node, ast.JoinedStr):
            skipped.update(node.values)
    for node in ast.walk(tree):
        if node in skipped:
            continue
        if isinstance(node, ast.JoinedStr):
            yield "".join(part.value if isinstance(part, ast.Constant) else "{" for part in node.values)
        elif isinstance(node, ast.Constant) and isinstance(node.value, str):
            yield node.value
        elif isinstance(node, ast.Call) and ast.unparse(node).startswith(JOINED):
            yield JOINED


def built_by_hand(text):
    """Return the commands in a text that have arguments, or that change something if they are pasted as they are."""
    found = re.findall(r"redis-cli [A-Z][A-Z ]+'?\{", text)
    found += [text] * (text == JOINED)
    for mention in MENTION.finditer(text):
        name, follows = mention[1], (mention[2] or "").strip()
        command = COMMANDS[name]
        incomplete = any(parameter.required for parameter in command.params)
        harmless = name in PROGRAMS or incomplete or getattr(command, "looks", False) or name == "doctor"
        if follows not in ("", "--help", "--app") or mention[2] == " " or not (harmless or follows == "--help"):
            found.append(mention[0])
    return found


def test_no_command_is_built_by_hand():
    found = [
        f"{name}: {command}"
        for suffix in (".py", ".lua", ".html")
        for path, name in sources(ROOT, "streammesh", suffix=suffix)
        if name != BUILDER
        for text in (texts(path.read_text()) if suffix == ".py" else [re.sub(r"(?m)^ *--.*", "", path.read_text())])
        for command in built_by_hand(text)
    ]
    assert found == []


@pytest.mark.parametrize(
    "source",
    [
        'x = f"see streammesh run show {id}"',
        'x = "see streammesh run show " + id',
        'log("run: streammesh schedule rm %s", name)',
        'x = shlex.join(["streammesh", "run", "retry", id])',
        'x = shlex.join(["streammesh", *words])',
        'x = "to stop, run `streammesh archive off`"',
        'x = "streammesh dead rm --all"',
        "x = f\"redis-cli TYPE '{key}'\"",
    ],
)
def test_a_command_that_is_built_by_hand_is_found(source):
    assert [command for text in texts(source) for command in built_by_hand(text)]


def test_the_builder_is_given_only_commands_and_options_that_exist():
    call = re.compile(r"""command_line\(\s*(["'])(.*?)\1|\$\(((?!cat |printf |streammesh )[a-z].*?)\)""")
    literals = {
        found[2] or found[3]
        for suffix in (".py", ".html")
        for path, _ in sources(ROOT, "streammesh", suffix=suffix)
        for found in call.finditer(path.read_text())
    }
    assert len(literals) > 50
    for literal in literals:
        name = re.match(rf"({NAMES})( |$)", literal)
        assert name, literal
        known = {option for parameter in COMMANDS[name[1]].params for option in parameter.opts} | {"--json"}
        assert set(re.findall(r" (--?[a-z][-a-z]*)", literal)) <= known, literal
