"""The environment variables that set options. Click would name them after Python parameters instead of flags."""

from __future__ import annotations

import os
from collections.abc import Iterable

import click
from click.core import ParameterSource


def name_variables(command: click.Command, prefix: str) -> None:
    """Let ``<prefix>_<LONG_FLAG>`` set each option of a command. A subcommand adds its name to the prefix."""
    name_options(command.params, prefix)
    for name, child in getattr(command, "commands", {}).items():
        name_variables(child, f"{prefix}_{name}")


def name_options(parameters: Iterable[click.Parameter], prefix: str) -> None:
    """Give each option its variable. A variable that the option has declared keeps its precedence."""
    for option in parameters:
        if isinstance(option, click.Option):
            flag = max(option.opts, key=len).removeprefix("--")
            derived = f"{prefix}_{flag}".upper().replace("-", "_")
            option.envvar = [*dict.fromkeys([*_variables_of(option), derived])]


def blame_variable(error: click.ClickException) -> None:
    """If an invalid value came from the environment, make the error name its variable instead of the flag."""
    if not (isinstance(error, click.BadParameter) and error.param and error.ctx):
        return
    if error.ctx.get_parameter_source(error.param.name or "") is ParameterSource.ENVIRONMENT:
        error.param_hint = next(filter(os.environ.get, _variables_of(error.param)), None)


def _variables_of(option: click.Parameter) -> list[str]:
    return [option.envvar] if isinstance(option.envvar, str) else [*(option.envvar or ())]
