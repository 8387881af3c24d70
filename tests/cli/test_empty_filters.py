"""An empty filter, as from an unset shell variable, never widens the selection of a destructive command."""

from __future__ import annotations

from collections.abc import Iterator

import click
import pytest

from streammesh import Mesh, sync
from streammesh.cli.main import root
from streammesh.errors import InvalidPayload
from tests.cli.conftest import Cli


def destructive_commands(group: click.Group, *path: str) -> Iterator[tuple[tuple[str, ...], click.Command]]:
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        if isinstance(command, click.Group):
            yield from destructive_commands(command, *path, name)
        elif command and any(option.name == "yes" for option in command.params):
            yield (*path, name), command


def test_every_filter_of_every_destructive_command_rejects_an_empty_value(
    cli: Cli, monkeypatch: pytest.MonkeyPatch
) -> None:
    tried = set()
    for path, command in destructive_commands(root):
        options = [one for one in command.params if isinstance(one, click.Option) and not one.is_flag]
        required = ["name" for one in command.params if isinstance(one, click.Argument) and one.required]
        for option in (one for one in options if one.name != "by"):
            flag = max(option.opts, key=len)
            others = [one for one in options if one is not option and one.name in ("since", "until", "older_than")]
            valid = [word for one in others for word in (one.opts[0], "1h")]
            for value in ("", " "):
                outcome = cli(*path, *required, *valid, flag, value, "--yes")
                assert (outcome.code, flag in outcome.err) == (2, True), (path, flag, outcome)
            with monkeypatch.context() as patch:
                variable = "_".join(("streammesh", *path, flag[2:])).upper().replace("-", "_")
                patch.setenv(variable, "")
                outcome = cli(*path, *required, *valid, "--yes")
                assert (outcome.code, option.required or variable in outcome.err) == (2, True), (variable, outcome)
            tried.add(" ".join((*path, flag)))
    assert tried >= {"dead rm --error", "dead replay --cause", "task cancel --capability", "run terminate --prefix"}


@pytest.mark.parametrize("flag", ["--namespace", "--url"])
def test_an_empty_mesh_or_server_does_not_fall_back_to_the_default(cli: Cli, flag: str) -> None:
    outcome = cli("dead", "rm", "--all", "--yes", flag, "")
    assert (outcome.code, f"{flag} is empty" in outcome.err) == (2, True)


def test_a_shortened_cause_is_an_error(cli: Cli) -> None:
    outcome = cli("dead", "rm", "--cause", "17a3e63", "--yes")
    assert (outcome.code, "12 hexadecimal digits" in outcome.err) == (2, True)


@pytest.mark.parametrize("name", ["capability", "error", "since"])
async def test_selecting_dead_letters_in_python_rejects_an_empty_filter(mesh: Mesh, name: str) -> None:
    with pytest.raises(InvalidPayload, match=f"{name} is empty"):
        await anext(mesh.dead.letters(**{"capability": "charge", name: ""}, payloads=True))


def test_sync_client_rejects_an_empty_filter(url: str, namespace: str) -> None:
    with sync.Mesh.connect(url, namespace=namespace) as mesh, pytest.raises(InvalidPayload, match="error is empty"):
        list(mesh.dead.letters("charge", error=""))
