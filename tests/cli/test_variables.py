"""Each option reads the variable that the manual derives from its flag, and switches reject unknown values."""

import click
import pytest

from streammesh import Mesh
from streammesh.cli.main import root
from streammesh.client.settings import from_env
from streammesh.errors import ConfigError
from tests.cli.test_root import commands

SWITCHES = ("STREAMMESH_EMBEDDED", "STREAMMESH_TRACING", "STREAMMESH_UNSAFE")


def test_every_option_reads_the_variable_of_its_long_flag_and_not_that_of_its_parameter(monkeypatch):
    names = []
    for path, command in commands(root):
        for option in command.params:
            if not isinstance(option, click.Option):
                continue
            [flag] = [flag[2:] for flag in option.opts if flag.startswith("--")]
            name, other = (
                "_".join(("streammesh", *path, end)).upper().replace("-", "_") for end in (flag, option.name)
            )
            with monkeypatch.context() as patch:
                patch.setenv(other, "other")
                patch.setenv(name, "value")
                assert option.resolve_envvar_value(click.Context(command)) == "value", name
                patch.delenv(name)
                assert option.resolve_envvar_value(click.Context(command)) is None, other
            names.append(name)
    assert len(set(names)) == len(names) > 400


def test_a_variable_filters_a_list_unless_the_command_line_has_the_option(cli, monkeypatch):
    for customer in ("ada", "bob", "cy"):
        cli.ok("run", "start", "invoice", "--id", customer, "--header", f"customer={customer}")
    monkeypatch.setenv("STREAMMESH_RUN_LS_HEADER", "customer=ada")
    assert cli.ok("run", "ls", "-q").out.split() == ["ada"]
    assert cli.ok("run", "ls", "-q", "--header", "customer=bob").out.split() == ["bob"]


def test_a_destructive_command_rejects_a_misnamed_filter(cli, monkeypatch):
    monkeypatch.setenv("STREAMMESH_PRUNE_WORKFLOW", "invoice")
    cli.ok("prune", "--older-than", "1s", "--yes")
    monkeypatch.setenv("STREAMMESH_PRUNE_WORKFLOWS", "invoice")
    outcome = cli("prune", "--older-than", "1s", "--yes")
    assert (outcome.code, "STREAMMESH_PRUNE_WORKFLOWS" in outcome.err) == (2, True)


def test_a_version_in_the_environment_is_not_the_version_flag(cli, monkeypatch):
    monkeypatch.setenv("STREAMMESH_VERSION", "0.8.0")
    cli.ok("run", "ls")


@pytest.mark.parametrize("name", [*SWITCHES, "STREAMMESH_JSON", "STREAMMESH_RUN_LS_ALL", "STREAMMESH_RUN_LS_LIMIT"])
def test_a_command_names_the_variable_with_an_invalid_value(cli, monkeypatch, name):
    monkeypatch.setenv(name, '"false"')
    outcome = cli("run", "ls")
    assert outcome.code == 2
    assert name in outcome.err


def test_an_invalid_flag_is_not_blamed_on_a_variable(cli, monkeypatch):
    monkeypatch.setenv("STREAMMESH_RUN_LS_LIMIT", "5")
    assert "'--limit'" in cli("run", "ls", "--limit", "many").err


@pytest.mark.parametrize("name", SWITCHES)
def test_a_switch_is_on_off_unset_or_an_error(name, monkeypatch):
    on, off = ({from_env({name: value}) for value in values} for values in (("1", "True", " on\r"), ("0", "NO", "off")))
    assert len(on) == len(off) == 1
    assert on != off
    assert from_env({name: ""}) == from_env({})
    for value in ("'0'", "disabled", "2"):
        monkeypatch.setenv(name, value)
        with pytest.raises(ConfigError, match=f"{name}="):
            Mesh.connect("memory://")
