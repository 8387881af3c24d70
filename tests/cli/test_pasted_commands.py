"""A printed command, pasted into a shell, passes on exactly its values and reaches its own mesh."""

import random
import subprocess

import click
import pytest

from streammesh.cli.main import root
from streammesh.cli.session import Session
from streammesh.text.commands import command_line, commands_for

AWKWARD = [*"-'\"\\$`;&|<>*?!#~(){}[] \né€", "--", "-N", "$(x)", "a"]


def parsed(words):
    """Return the mesh and the parameters that the CLI finds in the words after `limits open`."""
    session = Session()
    command = root.get_command(click.Context(root), "limits").commands["open"]
    parameters = command.make_context("open", words, obj=session).params
    return session.namespace, parameters["name"], parameters["key"]


@pytest.mark.parametrize("mesh", ["mesh", "staging"])
def test_generated_values_reach_the_command_unchanged(mesh, tmp_path):
    chance = random.Random(7)
    cases = [["".join(chance.choices(AWKWARD, k=chance.randint(1, 5))) for _ in "12"] for _ in range(200)]
    with commands_for(mesh):
        lines = [command_line("limits open", name, options=["--key", key]) for name, key in cases]
    script = "streammesh() { printf '%s\\0' \"${@:3}\"; printf '\\1'; }\n" + "\n".join(lines)
    printed = subprocess.run(["bash"], input=script, capture_output=True, text=True, cwd=tmp_path, check=True).stdout
    received = [parsed(call.split("\0")[:-1]) for call in printed.split("\1")[:-1]]
    assert received == [(None if mesh == "mesh" else mesh, *case) for case in cases]
    assert list(tmp_path.iterdir()) == []


def test_an_ordinary_command_has_no_extra_words():
    assert command_line("run fork --dry-run", "order-17") == "streammesh run fork order-17 --dry-run"


def test_the_default_mesh_is_named_if_the_shell_implies_another():
    with commands_for("mesh", "staging"):
        assert command_line("dead rm", "a") == "streammesh dead rm a -N mesh"
