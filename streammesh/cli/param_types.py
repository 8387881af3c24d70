"""Parse command-line arguments: durations, timestamps, sizes, headers and payloads."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from datetime import datetime
from functools import reduce
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from streammesh.cli.input_files import read_json_text, read_text

_PART = re.compile(r"(\d+(?:\.\d+)?)\s*(ms|s|m|h|d|w)")
_UNITS = {"ms": 0.001, "s": 1.0, "m": 60.0, "h": 3600.0, "d": 86400.0, "w": 604800.0}
_FIELD = re.compile(r"([^=:@\s]+)(:=|=)(.*)", re.DOTALL)

#: The payload fields that `payload_of` parses.
fields_argument = click.argument("fields", nargs=-1, metavar="[name=text | name:=json | name=@file]...")

if TYPE_CHECKING:
    ParamType = click.ParamType[Any]
else:
    # The class is not generic in older versions of click.
    ParamType = click.ParamType


class _Duration(ParamType):
    """Seconds, from ``90``, ``1.5s``, ``5m``, ``1h30m``, ``2d``."""

    name = "duration"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        if isinstance(value, int | float):
            return float(value)
        text = value.strip().lower()
        if re.fullmatch(r"\d+(\.\d+)?", text):
            return float(text)
        if not text or _PART.sub("", text).strip():
            self.fail(f"{value!r} is not a duration; expected seconds or a value such as 250ms 5m 1h30m 2d", param, ctx)
        return sum(float(number) * _UNITS[unit] for number, unit in _PART.findall(text))


class _Moment(ParamType):
    """An ISO 8601 timestamp, in local time if it has no time zone."""

    name = "time"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> datetime:
        if isinstance(value, datetime):
            return value
        try:
            moment = datetime.fromisoformat(value)
            local = moment.astimezone()
        except (ValueError, OverflowError):
            self.fail(f"{value!r} is not a timestamp; expected ISO 8601, such as 2026-11-22T18:30:00Z", param, ctx)
        if moment.tzinfo is None and not (ctx is not None and getattr(ctx.find_root().obj, "quiet", False)):
            click.echo(f"{value} has no time zone; assuming local time: {local.isoformat()}", err=True)
        return local


class _Until(_Duration):
    """A duration in seconds, or a timestamp."""

    name = "duration|time"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if isinstance(value, str) and re.match(r"\d{4}-\d\d", value):
            return MOMENT.convert(value, param, ctx)
        return super().convert(value, param, ctx)


class _Size(ParamType):
    """Bytes, from a number with a unit such as 500MB or 2GiB."""

    name = "size"

    def __init__(self, least: int, shown: str) -> None:
        self._least, self._shown = least, shown

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        match = re.fullmatch(r"(\d+(?:\.\d+)?) ?(?:([kmg])(i?))?b?", str(value).strip().lower())
        if match is None:
            self.fail(f"{value!r} is not a size; expected for example 500MB or 2GiB", param, ctx)
        number, prefix, binary = match.groups()
        size = int(float(number) * (1024 if binary else 1000) ** " kmg".index(prefix or " "))
        if size < self._least:
            self.fail(
                f"{value!r} is only {size} bytes; give at least {self._shown}, with a unit such as MB or GiB",
                param,
                ctx,
            )
        return size


SIZE = _Size(10**7, "10MB")
BODY_SIZE = _Size(1000, "1kB")
DURATION = _Duration()
MOMENT = _Moment()
UNTIL = _Until()


def stacked(*options: Callable[[Any], Any]) -> Callable[[Any], Any]:
    """Combine click's decorators into one, as if they were written above each other."""
    return lambda function: reduce(lambda decorated, option: option(decorated), reversed(options), function)


def json_of(given: str, what: str) -> Any:
    """Parse an option that takes JSON, ``@file`` or ``-`` (stdin). Raises UsageError or InvalidPayload."""
    from streammesh.serialization import codec

    return codec.decode(read_json_text(given, what), what=what, limit=codec.MAX_VALUE_BYTES)


def payload_of(payload: str | None, fields: Sequence[str]) -> dict[str, Any]:
    """Build a payload from ``-p`` and the fields, which take precedence. Raises UsageError or InvalidPayload."""
    from streammesh.serialization import codec

    value: dict[str, Any] = {}
    seen: set[str] = set()
    if payload is not None:
        value = codec.decode_object(read_json_text(payload, "payload"), limit=codec.MAX_VALUE_BYTES)
    for field in fields:
        match = _FIELD.fullmatch(field)
        if not match:
            raise click.UsageError(
                f"invalid payload argument {field!r}; expected name=text, name:=json, name=@file or name:=@file. To "
                "pass a whole payload, use -p"
            )
        name, operator, text = match.groups()
        if name in seen:
            raise click.UsageError(f"the field {name!r} is given twice; for a list, use {name}:='[…, …]'")
        seen.add(name)
        if text.startswith("@"):
            if operator == "=" and not Path(text[1:]).expanduser().is_file():
                raise click.UsageError(
                    f"{field!r}: there is no file {text[1:]}; for text that starts with @, use {name}:='\"{text}\"'"
                )
            text = (read_json_text if operator == ":=" else read_text)(text, f"field {name}")
        value[name] = (
            codec.decode(text, what=f"value of {name!r}", limit=codec.MAX_VALUE_BYTES) if operator == ":=" else text
        )
    return value


def header_pairs(pairs: Sequence[str]) -> dict[str, str] | None:
    """Parse ``name=value`` headers. Raises UsageError."""
    headers = {}
    for pair in pairs:
        name, sign, value = pair.partition("=")
        if not sign or not name:
            raise click.UsageError(f"invalid --header {pair!r}; expected name=value")
        if name in headers:
            raise click.UsageError(f"the header {name!r} is given twice; give each header once")
        headers[name] = value
    return headers or None


class PortOption(click.Option):
    """Ignores the variable that Kubernetes sets for a Service, such as ``STREAMMESH_WEB_PORT=tcp://10.0.0.7:80``."""

    def resolve_envvar_value(self, ctx: click.Context) -> str | None:
        value = super().resolve_envvar_value(ctx)
        return None if value and value.startswith("tcp://") else value


def port_option(name: str, help: str, default: int | None = None) -> Callable[[Any], Any]:
    """Declare an option for a TCP port."""
    kind = click.IntRange(0, 65535)
    return click.option(name, cls=PortOption, type=kind, default=default, show_default=True, help=help)
