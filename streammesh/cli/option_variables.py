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


def reject_unknown_variables(command: click.Command, context: click.Context) -> None:
    """Raise UsageError for a misnamed variable of a command that asks for confirmation. It may be meant as a filter."""
    known = {name for option in command.params for name in _variables_of(option)}
    for prefix in (name.removesuffix("YES") for name in known if name.endswith("_YES")):
        if unknown := sorted(
            name for name, value in os.environ.items() if value and name.startswith(prefix) and name not in known
        ):
            raise click.UsageError(
                f"the environment variable {unknown[0]} sets no option of this command; name it {prefix}<OPTION> "
                "after the option's long flag, or unset it",
                context,
            )


def check_filters(command: click.Command, context: click.Context) -> None:
    """Raise UsageError for an empty filter of a command that asks for confirmation."""
    from streammesh.wire.option_checks import reject_empty_filters

    if "yes" in context.params:
        reject_empty_filters({"--namespace": context.obj.namespace, "--url": context.obj.url}, click.UsageError)
    for option in command.params if "yes" in context.params else ():
        if option.name != "by" and not getattr(option, "is_flag", False):
            value = context.params.get(option.name or "")
            # Click ignores an empty variable.
            variables = {name: os.environ.get(name) for name in _variables_of(option) if value in (None, ())}
            reject_empty_filters({max(option.opts, key=len): value, **variables}, click.UsageError)


def blame_variable(error: click.ClickException) -> None:
    """If an invalid value came from the environment, make the error name its variable instead of the flag."""
    if not (isinstance(error, click.BadParameter) and error.param and error.ctx):
        return
    if error.ctx.get_parameter_source(error.param.name or "") is ParameterSource.ENVIRONMENT:
        error.param_hint = next(filter(os.environ.get, _variables_of(error.param)), None)


def _variables_of(option: click.Parameter) -> list[str]:
    return [option.envvar] if isinstance(option.envvar, str) else [*(option.envvar or ())]
