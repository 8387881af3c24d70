"""Lists what the imported streammesh offers to programs, and compares that with the record of a release.

`record.py` runs this file with the code and the user docs of a new release. Only what those docs show is recorded.

Only names and signatures are compared. A call that is accepted but behaves differently needs its own test.
"""

from __future__ import annotations

import asyncio
import dataclasses
import functools
import importlib
import inspect
import json
import re
import subprocess
import sys
import tempfile
import tomllib
import typing
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import click

import streammesh
import streammesh.testing
from streammesh.sync import Mesh

MODULES = (
    "streammesh",
    "streammesh.errors",
    "streammesh.sql",
    "streammesh.sync",
    "streammesh.testing",
    "streammesh.web",
    "streammesh.gateway",
    "streammesh.integrations.django",
    "streammesh.integrations.openai_agents",
    "streammesh.integrations.langgraph",
    "streammesh.integrations.pydantic_ai",
)
#: Public names in modules without `__all__`.
OTHER_NAMES = ("streammesh.gateway.push:push_agent",)
#: Git pathspecs. The pages on upgrades are left out, because they name what is gone.
USER_DOCS = (
    "README.md",
    "docs/*.md",
    *(f":!docs/{page}" for page in ("CONTRIBUTING.md", "architecture.md", "upgrading.md", "*-releases.md")),
)
#: Attributes of a client whose methods the API reference lists. Their classes have no public import path.
SERVICES = ("dead", "inbox", "limits")
#: Classes that users instantiate. The other constructors are internal.
CONSTRUCTED = {
    "Agent",
    "Bid",
    "Caller",
    "Database",
    "Debounce",
    "Defer",
    "Gateway",
    "MeshDurability",
    "Refusal",
    "Refuse",
    "Reject",
    "Retry",
    "Throttled",
    "Unique",
    "Veto",
}
VARIABLE = r"`((?:STREAMMESH|REDIS)_[A-Z_]+)`"
GONE = object()


# -- Python


def resolve(path: str) -> Any:
    """The object at ``module:name`` or ``module:Class.member``; None for a field, and GONE if there is none."""
    module, _, rest = path.partition(":")
    name, _, member = rest.partition(".")
    try:
        value = getattr(services() if module == "mesh" else importlib.import_module(module), name)
    except (ImportError, AttributeError):
        return GONE
    if not member:
        return value
    return getattr(value, member, None if member in members(value) else GONE)


def members(cls: type) -> set[str]:
    names = set(dir(cls)) - set(dir(TimeoutError)) - set(dir(str) if issubclass(cls, str) else ())
    if cls.__module__.startswith("streammesh.integrations.") and cls.__name__ != "Approval":
        # Only the framework calls an adapter's methods, and they change with the framework's version.
        return set()
    if dataclasses.is_dataclass(cls):
        names |= {field.name for field in dataclasses.fields(cls)}
    return {name for name in names if not name.startswith("_")}


def signature(function: Any) -> dict[str, Any]:
    """How a function can be called. ``keywords`` includes those that only an overload or a TypedDict names."""
    parameters = [p for p in inspect.signature(function).parameters.values() if p.name != "self"]
    overloads = typing.get_overloads(function) if inspect.isroutine(function) else []
    positional = [p for p in parameters if p.kind in (p.POSITIONAL_ONLY, p.POSITIONAL_OR_KEYWORD)]
    named = [p for p in parameters if p.kind not in (p.VAR_POSITIONAL, p.VAR_KEYWORD)]
    return {
        "positional": ["_" if p.kind == p.POSITIONAL_ONLY else p.name for p in positional]
        + ["*" for p in parameters if p.kind == p.VAR_POSITIONAL],
        "keywords": sorted({name for variant in (function, *overloads) for name in keywords(variant)} - {"self"}),
        "required": sum(p.default is p.empty for p in named),
    }


def keywords(function: Any) -> Iterator[str]:
    for p in inspect.signature(function).parameters.values():
        if p.kind in (p.POSITIONAL_OR_KEYWORD, p.KEYWORD_ONLY):
            yield p.name
        elif p.kind == p.VAR_KEYWORD and (unpacked := re.fullmatch(r"Unpack\[(\w+)\]", str(p.annotation))):
            # Most of these TypedDicts are imported under TYPE_CHECKING, so the function's globals do not have them.
            for name, module in list(sys.modules.items()):
                if name.startswith("streammesh.") and typing.is_typeddict(options := vars(module).get(unpacked[1])):
                    yield from options.__annotations__


@functools.cache
def services() -> SimpleNamespace:
    """The classes of a client's services. Loading them also imports the TypedDicts that `keywords` looks for."""

    async def load() -> SimpleNamespace:
        async with streammesh.Mesh.connect("memory://") as mesh:
            return SimpleNamespace(**{name: type(getattr(mesh, name)) for name in dir(mesh) if name[0] != "_"})

    for name in streammesh.__all__:
        getattr(streammesh, name)
    return asyncio.run(load())


def python() -> dict[str, Any]:
    paths = [*(f"mesh:{name}" for name in SERVICES), *OTHER_NAMES]
    for module in MODULES:
        paths += [f"{module}:{name}" for name in importlib.import_module(module).__all__]
    for path in list(paths):
        if inspect.isclass(cls := resolve(path)):
            paths += [f"{path}.{member}" for member in members(cls)]
    found = {}
    for path in paths:
        value = resolve(path)
        is_called = (inspect.isroutine(value) and callable(value)) or path.partition(":")[2] in CONSTRUCTED
        is_ours = is_called and getattr(value, "__module__", "").startswith("streammesh")
        found[path] = signature(value) if is_ours else None
    return found


def binds(name: str, positional: list[str], index: int) -> bool:
    """Whether the argument at ``index`` still goes to ``name``. "_" is any positional-only name, and "*" is *args."""
    if "*" in positional[: index + 1]:
        return True
    return index < len(positional) and name in ("_", positional[index])


def python_breaks(released: dict[str, Any]) -> Iterator[str]:
    """Each name of a release that is gone, and each call that no longer binds as it did."""
    services()
    for path, old in released.items():
        value = resolve(path)
        if value is GONE or (old and not callable(value)):
            yield path
        elif old:
            new = signature(value)
            yield from (f"{path}({name}=)" for name in old["keywords"] if name not in new["keywords"])
            for index, name in enumerate(old["positional"]):
                if not binds(name, new["positional"], index):
                    yield f"{path}(position {index}: {name})"
            if new["required"] > old["required"]:
                yield f"{path}(new required argument)"


# -- the command line


def commands() -> Iterator[tuple[click.Command, click.Context]]:
    root = importlib.import_module("streammesh.cli.main").root
    pending = [click.Context(root, info_name="streammesh", **root.context_settings)]
    while pending:
        context = pending.pop()
        command = context.command
        yield command, context
        if isinstance(command, click.Group):
            for name in command.list_commands(context):
                child = command.get_command(context, name)
                assert child is not None
                pending.append(click.Context(child, parent=context, info_name=name))


def command_path(context: click.Context) -> str:
    return f"{command_path(context.parent)} {context.info_name}" if context.parent else "streammesh"


def cli() -> Iterator[str]:
    """Commands, their visible flags, and the values of flags and arguments that have a fixed choice."""
    for command, context in commands():
        path = command_path(context)
        yield path
        for parameter in command.params:
            is_option = isinstance(parameter, click.Option)
            if is_option and parameter.hidden:
                continue
            for flag in [*parameter.opts, *parameter.secondary_opts] if is_option else ["ARGUMENT"]:
                yield f"{path} {flag}"
                yield from (f"{path} {flag} {choice}" for choice in getattr(parameter.type, "choices", ()))


# -- the console, the gateway, the metrics, the pytest plugin and the extras


def routes() -> Iterator[str]:
    create_app = importlib.import_module("streammesh.web").create_app
    return routes_of(create_app(streammesh.Mesh.connect("memory://"), token="x" * 32))


def gateway_routes() -> Iterator[str]:
    gateway = importlib.import_module("streammesh.gateway").Gateway
    mesh = streammesh.Mesh.connect("memory://")
    return routes_of(gateway(mesh, expose=["echo"], tokens={"x" * 32: "ada"}, protocols=["http", "mcp", "a2a"]))


def routes_of(app: Any) -> Iterator[str]:
    while not hasattr(app, "routes"):
        app = getattr(app, "app", None) or app._app
    for route in app.routes:
        path = re.sub(r"\{\w+(:path)?\}", "{}", route.path)
        yield from (f"{method} {path}" for method in getattr(route, "methods", None) or ["GET"] if method != "HEAD")


def metrics(url: str, namespace: str) -> Iterator[str]:
    """The name and type of each metric, and the labels of its samples, in a mesh with one task and one limit."""
    agent = streammesh.Agent("studio")
    agent.capability("resize")(lambda: None)
    agent.limit("resize", concurrency=1)
    with Mesh.connect(url, namespace=namespace) as mesh, streammesh.testing.sync_working(mesh, agent):
        mesh.call("resize", timeout=30)
        command = [sys.executable, "-m", "streammesh", "--url", url, "--namespace", namespace, "metrics"]
        text = subprocess.run(command, check=True, capture_output=True, text=True).stdout
    yield from re.findall(r"^# TYPE (.+)$", text, re.MULTILINE)
    for name, labels in re.findall(r"^(\w+)\{(.*)\}", text, re.MULTILINE):
        yield from (f"{name}{{{label}}}" for label in re.findall(r'(\w+)="', labels))


def project() -> dict[str, Any]:
    return tomllib.loads((Path(streammesh.__file__).parents[1] / "pyproject.toml").read_text())["project"]


def fixtures() -> Iterator[str]:
    plugin = importlib.import_module(project()["entry-points"]["pytest11"]["streammesh"])
    for value in vars(plugin).values():
        if type(value).__name__ == "FixtureFunctionDefinition":
            yield value.name


def extras() -> Iterator[str]:
    yield from project()["optional-dependencies"]


def variables(docs: str) -> set[str]:
    """The environment variables in the table of the configuration page. `tests/docs` compares it with the code."""
    return {name for cell in re.findall(r"^\| (`[^|]+)", docs, re.MULTILINE) for name in re.findall(VARIABLE, cell)}


LISTS = {find.__name__: find for find in (cli, routes, gateway_routes, fixtures, extras)}


# -- the record


def shown(names: dict[str, Any], docs: str) -> dict[str, Any]:
    """The Python names that the docs show as code. A list of internal names does not count."""
    internal = " ".join(paragraph for paragraph in docs.split("\n\n") if " are internal" in paragraph)
    hidden = {f"streammesh:Mesh.{name}" for name in re.findall(r"`(\w+)`", internal) if f"mesh.{name}" not in docs}
    code = re.findall(r"```.*?```|`[^`]+`|^#+ \w+\.\w+$", docs, re.DOTALL | re.MULTILINE)
    # The docs show the values of an enum, whose members are in upper case.
    words = set(re.findall(r"\w+", " ".join(code).lower()))
    return {path: names[path] for path in names.keys() - hidden if re.split("[:.]", path)[-1].lower() in words}


def record(docs: str) -> str:
    """The record of the imported streammesh, as JSON with one entry per line."""
    with tempfile.TemporaryDirectory() as folder:
        lists = {"metrics": set(metrics(f"embedded://{folder}", "surface")), "variables": variables(docs)}
    lists |= {name: set(find()) for name, find in LISTS.items()}
    # The reference has every command, gateway route and metric. The docs show only some of the console's routes.
    lists["routes"] = {route for route in lists["routes"] if re.search(f"[` ]{re.escape(route.split()[1])}`", docs)}
    names = shown(python(), docs)
    entries = ",\n".join(f"{json.dumps(path)}: {json.dumps(value)}" for path, value in sorted(names.items()))
    sections = [f'"{name}": {json.dumps(sorted(found), indent=0)}' for name, found in lists.items()]
    return "{\n" + ",\n".join([f'"python": {{\n{entries}\n}}', *sections]) + "\n}\n"


if __name__ == "__main__":
    sys.stdout.write(record(Path(sys.argv[1]).read_text(encoding="utf-8")))
