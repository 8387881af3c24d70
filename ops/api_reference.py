"""Generates the pages of the Python API reference from signatures and docstrings. `ops.reference` writes them."""

from __future__ import annotations

import dataclasses
import inspect
import re
import typing
from collections.abc import Callable, Iterator
from functools import cache
from importlib import import_module
from textwrap import dedent
from typing import Any, NamedTuple

#: Page in docs/reference/api -> its title and its entries, in order. An entry is an import path below `streammesh`.
#: `module.*` stands for the rest of the module's `__all__`.
SUBJECTS = {
    "client.md": (
        "Client",
        "Mesh Page client.many_tasks.ManyOptions client.many_tasks.MapOptions erasure.erasure.Erased new_flow",
    ),
    "agents.md": (
        "Agents and handlers",
        "Agent TaskContext idempotency_key Retry Reject Defer Refuse Throttled injected Work Load add_log_fields",
    ),
    "tasks.md": (
        "Tasks",
        (
            "Task TaskRecord TaskState Unique Debounce Chunk Restarted Idle Content Encrypted remote_capability "
            "declarations.declared.Options tasks.dead_letters.DeadLetters DeadLetter limits.limit_store.Limits"
        ),
    ),
    "workflows.md": ("Workflow code", "Run runs.saga.Saga current_run step_name treat_as remote_workflow"),
    "runs.md": (
        "Runs and questions",
        "RunHandle RunRecord RunState TokenUsage TeamUsage runs.inbox.Inbox Question AnswerDetails",
    ),
    "schedules.md": ("Schedules", "Schedule ScheduleRecord scheduling.schedules.ScheduleOptions"),
    "messaging.md": ("Messaging", "Message Subscription AgentInfo Membership"),
    "voting.md": (
        "Voting and auctions",
        (
            "Ballot Veto Decision VoteRecord Recount voting.motion.VoteOptions Collected "
            "voting.scatter_gather.CollectOptions solve Auction AuctionRecord CallForBids Bid Refusal BidderAnswer"
        ),
    ),
    "sync.md": ("Synchronous client", "sync.Mesh sync.*"),
    "sql.md": ("SQL databases", "sql.*"),
    "testing.md": ("Testing", "testing.*"),
    "gateway.md": ("Gateway and console", "gateway.* gateway.push.push_agent web.*"),
    "integrations.md": (
        "Framework adapters",
        "integrations.pydantic_ai.* integrations.openai_agents.* integrations.langgraph.* integrations.django.*",
    ),
}
#: The names of the async `Mesh` that users may rely on, by purpose. Every other name is internal.
MESH_NAMES = {
    "Connection": "connect open close namespace url",
    "Tasks": "enqueue enqueue_many call map results task tasks dead",
    "Runs": "start start_many run runs inbox",
    "Schedules": "schedule list_schedules",
    "Messages and topics": "send broadcast request publish subscribe",
    "Votes and auctions": "vote reach_consensus collect auction",
    "Service discovery": "agents peers find members",
    "Administration": "pause resume erase limits boundaries",
}
#: The modules that users import from. Entries from other modules are reached through an attribute or an argument.
PUBLIC_MODULE = re.compile(r"streammesh(\.(sql|sync|testing|web|gateway|gateway\.push|integrations\.\w+))?")
#: Exported names that errors.md describes.
ERRORS = {"errors", "MeshError"}
#: Classes that users instantiate, so that their constructor is shown.
INSTANTIATED = {
    *("Agent", "Bid", "Defer", "Refusal", "Refuse", "Reject", "Retry", "Throttled", "Veto"),
    *("Database", "Gateway", "MeshDurability"),
}
INTERNAL_FIELDS = {"beside", "chunks", "claimed_id", "emitted", "line", "loop", "report", "settle", "stride", "waits"}
INTERNAL_METHODS = {"await_end", "encloses", "make", "of", "through"}
#: Members without an underscore that only other packages of streammesh call.
INTERNAL_MEMBERS = {
    *("Agent.describe", "Backend.validate_task", "Debounce.words", "Gateway.base_url", "Limits.declare"),
    *("Limits.lines", "Limits.spend", "Membership.read", "Unique.words", "VoteRecord.shown"),
}
#: The synchronous members whose docstrings add to those of their async twins. The others are only links to their twins,
#: unless the signatures differ.
SYNC_DIFFERENCES = {"Mesh.connect", "Mesh.open", "Mesh.close", "Mesh.map", "Mesh.subscribe", "Subscription.stop"}
#: A longer signature gets one line per parameter.
WIDTH = 100


class Entry(NamedTuple):
    """A class, function or constant in the reference."""

    page: str
    module: str
    name: str
    value: Any
    #: Tells the entry from an earlier one with the same name on its page.
    qualifier: str = ""

    @property
    def heading(self) -> str:
        # Without the prefix, `TaskRecord` and `Task.record` would have the same anchor.
        return f"{'class ' if inspect.isclass(self.value) else ''}{self.qualifier}{self.name}"


@cache
def entries() -> list[Entry]:
    """Return the entries of all pages. Exits if `streammesh` exports a name that is on no page."""
    found: dict[tuple[str, str], Entry] = {}
    for page, (_, paths) in SUBJECTS.items():
        for path in paths.split():
            module_name, _, name = f"streammesh.{path}".rpartition(".")
            module = import_module(module_name)
            for exported in module.__all__ if name == "*" else [name]:
                namesakes = [one for one in found.values() if (one.page, one.name) == (page, exported)]
                qualifier = f"{module_name.rpartition('.')[2]}." * any(one.module != module_name for one in namesakes)
                found[module_name, exported] = Entry(page, module_name, exported, getattr(module, exported), qualifier)
    listed = {entry.name for entry in found.values() if entry.module == "streammesh"}
    if missing := set(import_module("streammesh").__all__) - listed - ERRORS:
        raise SystemExit(f"add {', '.join(sorted(missing))} to SUBJECTS in ops/api_reference.py")
    return list(found.values())


def index() -> Iterator[str]:
    """Yield the public names of `Mesh`, and the table of all pages and their entries."""
    yield from _mesh_names()
    yield "## All entries\n"
    yield "| Page | Entries |\n|---|---|"
    for page, (title, _) in SUBJECTS.items():
        links = [
            f"[`{one.qualifier}{one.name}`](api/{page}#{_anchor(one.heading)})" for one in entries() if one.page == page
        ]
        yield f"| [{title}](api/{page}) | {', '.join(links)} |"


def _mesh_names() -> Iterator[str]:
    def link(name: str) -> str:
        page, anchor = _places().get(("client.md", f"Mesh.{name}")) or _places()["client.md", "Mesh"]
        return f"[`{name}`](api/{page}#{anchor})"

    yield "## Public names of Mesh\n"
    yield "| Purpose | Names |\n|---|---|"
    yield from (f"| {purpose} | {', '.join(map(link, names.split()))} |" for purpose, names in MESH_NAMES.items())
    yield "\nThe synchronous client lacks `url`, `limits` and `boundaries`. Reach them through"
    yield "[`wait`](api/sync.md#meshwait), which only that client has.\n"


def subject(page: str) -> Iterator[str]:
    """Yield the entries of one page."""
    on_page = [entry for entry in entries() if entry.page == page]
    modules = {entry.module for entry in on_page if PUBLIC_MODULE.fullmatch(entry.module)}
    if len(modules) == 1:
        others = ", ".join(f"`{entry.name}`" for entry in on_page if entry.module not in modules)
        yield f"Import these names from `{min(modules)}`{f' (except {others})' if others else ''}.\n"
    for entry in on_page:
        yield from _entry(entry, show_import=len(modules) > 1 and entry.module in modules)


def _entry(entry: Entry, *, show_import: bool) -> Iterator[str]:
    name, value = entry.name, entry.value
    yield f"## {entry.heading}\n"
    code = [f"from {entry.module} import {name}"] if show_import else []
    if inspect.isfunction(value):
        code.append(_signatures(name, value))
    elif name in INSTANTIATED:
        code.append(_signatures(name, value.__init__))
    if code:
        yield _fenced("\n\n".join(code))
    first = next(one for one in entries() if one.value is value)
    if first is not entry:
        yield f"The same as [`{first.name}`]({_href(first.page, _anchor(first.heading), entry)}).\n"
    elif inspect.isclass(value):
        yield from _class(entry)
    else:
        yield _docstring(value if inspect.isfunction(value) else type(value), entry)


def _class(entry: Entry) -> Iterator[str]:
    """Yield the description of a class, its fields, its properties and its methods."""
    yield _docstring(entry.value, entry)
    if fields := _fields(entry.value):
        if base := _extended_options(entry):
            yield f"It has the fields of [`{base.name}`]({_target(base.name, entry)}), and these:\n"
            fields = [field for field in fields if field not in _fields(base.value)]
        yield _fenced("\n".join(fields))
    members = dict(_members(entry.value))
    if properties := {name: member for name, member in members.items() if isinstance(member, property)}:
        yield "Properties:\n"
        for name, member in properties.items():
            kind = _returned(typing.cast(Any, member.fget))
            yield f"- `{name}`{f' (`{kind}`)' if kind else ''}: {' '.join(_docstring(member, entry).split())}"
        yield ""
    if wrappers := [name for name in members if _only_wraps(entry, name)]:
        links = ", ".join(f"[`{name}`]({_target(name, entry)})" for name in wrappers)
        yield f"These methods are as in the async class: {links}.\n"
    for name in members:
        if name not in properties and name not in wrappers:
            yield from _method(entry, name, members)


def _method(entry: Entry, name: str, members: dict[str, Any]) -> Iterator[str]:
    yield f"### {entry.name}.{name}\n"
    first = next(other for other, member in members.items() if member is members[name])
    if first != name:
        yield f"An alias of [`{first}`]({_target(first, entry)}).\n"
        return
    if not _async_twin(entry, name):
        yield _fenced(_signatures(name, members[name]))
    yield _docstring(members[name], entry)


def _async_twin(entry: Entry, name: str) -> Entry | None:
    """For a synchronous class, return the async class if its method ``name`` has the same parameters and result."""

    def shape(cls: type) -> list[tuple[list[str], str]]:
        method = dict(_members(cls)).get(name)
        variants = (typing.get_overloads(method) or [method]) if inspect.isfunction(method) else []
        return [(_parameters(one), _returned(one).replace("AsyncIterator", "Iterator")) for one in variants]

    if entry.module != "streammesh.sync" or not (own := shape(entry.value)):
        return None
    namesakes = (one for one in entries() if one.name == entry.name and one is not entry)
    return next((one for one in namesakes if shape(one.value) == own), None)


def _only_wraps(entry: Entry, name: str) -> Entry | None:
    """Return the async class whose method ``name`` also documents the method of a synchronous class."""
    return None if f"{entry.name}.{name}" in SYNC_DIFFERENCES else _async_twin(entry, name)


def _extended_options(entry: Entry) -> Entry | None:
    """Return the TypedDict on the same page whose fields ``entry`` extends. Python 3.11 does not record such bases."""
    candidates = (one for one in entries() if one.page == entry.page and typing.is_typeddict(one.value))
    return next((one for one in candidates if set(_fields(one.value)) < set(_fields(entry.value))), None)


def _fields(cls: type) -> list[str]:
    if typing.is_typeddict(cls):
        return [f"{name}: {kind.__forward_arg__}" for name, kind in cls.__annotations__.items()]
    if dataclasses.is_dataclass(cls) and cls.__name__ not in INSTANTIATED:
        return [
            f"{field.name}: {field.type}"
            for field in dataclasses.fields(cls)
            if field.name not in INTERNAL_FIELDS and not field.name.startswith("_")
        ]
    return []


def _members(cls: type) -> Iterator[tuple[str, Any]]:
    """Yield the public methods and properties in source order. Overrides of framework hooks have no docstring."""
    found = {
        name: getattr(member, "__func__", member)
        for base in reversed(cls.__mro__)
        if base.__module__.startswith("streammesh")
        for name, member in vars(base).items()
    }
    for name, member in found.items():
        public = not name.startswith("_") and (
            name not in INTERNAL_METHODS or getattr(member, "__qualname__", "") == "Encrypted.of"
        )
        is_method = inspect.isfunction(member) or isinstance(member, property)
        if public and is_method and member.__doc__ and f"{cls.__name__}.{name}" not in INTERNAL_MEMBERS:
            yield name, member


def _signatures(name: str, function: Callable[..., Any]) -> str:
    """Return the signature of a function, or of each of its overloads, which omit the types that stay the same."""
    prefix = "async " if inspect.iscoroutinefunction(function) else ""
    signatures = []
    previous: list[str] = []
    for variant in typing.get_overloads(function) or [function]:
        typed = _parameters(variant)
        parameters = [_without_type(parameter) if parameter in previous else parameter for parameter in typed]
        previous = typed
        end = f") -> {returned}" if (returned := _returned(variant)) else ")"
        signature = f"{prefix}{name}({', '.join(parameters)}{end}"
        if len(signature) > WIDTH:
            signature = "\n".join([f"{prefix}{name}(", *(f"    {parameter}," for parameter in parameters), end])
        signatures.append(signature)
    return "\n".join(signatures)


def _without_type(parameter: str) -> str:
    declaration, equals, default = parameter.partition(" = ")
    return declaration.partition(":")[0] + equals.strip() + default


def _parameters(function: Callable[..., Any]) -> list[str]:
    """Return the parameters without ``self``. `str(signature)` would quote annotations, and varies between Pythons."""
    parts: list[str] = []
    previous = None
    is_method = "." in function.__qualname__
    for parameter in inspect.signature(function).parameters.values():
        kind = parameter.kind
        if not (is_method and parameter.name in ("self", "cls")):
            if previous is parameter.POSITIONAL_ONLY and kind is not previous and parts:
                parts.append("/")
            if kind is parameter.KEYWORD_ONLY and previous not in (kind, parameter.VAR_POSITIONAL):
                parts.append("*")
            stars = "*" if kind is parameter.VAR_POSITIONAL else "**" if kind is parameter.VAR_KEYWORD else ""
            text = stars + parameter.name
            if isinstance(parameter.annotation, str):
                text += f": {parameter.annotation}"
            if parameter.default is not parameter.empty:
                text += f" = {'...' if callable(parameter.default) else repr(parameter.default)}"
            parts.append(text)
        previous = kind
    return parts


def _returned(function: Callable[..., Any]) -> str:
    annotation = inspect.signature(function).return_annotation
    return annotation if isinstance(annotation, str) and annotation != "None" else ""


def _docstring(value: Any, entry: Entry) -> str:
    """Return a docstring as Markdown. Indented blocks are examples, and names in single backticks become links."""

    def link(match: re.Match[str]) -> str:
        if match[1]:
            return f"`{match[1]}`"
        target = _target(match[2], entry)
        text = re.sub(r"^streammesh\.(?=[A-Z])", "", match[2])
        return f"[`{text}`]({target})" if target else f"`{text}`"

    # Splitting on one group alternates prose and examples.
    parts = re.split(r"\n\n(    .*(?:\n+    .*)*)", inspect.getdoc(value) or "")
    return "\n".join(
        _fenced(dedent(part)) if number % 2 else re.sub(r"``([^`]+)``|`([^`]+)`", link, part.strip()) + "\n"
        for number, part in enumerate(parts)
        if part.strip()
    )


def _target(name: str, source: Entry) -> str | None:
    """Return the link for a name in a docstring of ``source``. Its own members and its own page take precedence."""
    if name.startswith("streammesh."):
        wanted = [(page, name.removeprefix("streammesh.")) for page in SUBJECTS]
    else:
        wanted = [(source.page, f"{source.name}.{name}"), *((page, name) for page in (source.page, *SUBJECTS))]
    for page, qualified in wanted:
        if place := _places().get((page, qualified)):
            return _href(*place, source)
    return None


def _href(page: str, anchor: str, source: Entry) -> str:
    return f"{'' if page == source.page else page}#{anchor}"


@cache
def _places() -> dict[tuple[str, str], tuple[str, str]]:
    """Return the page and anchor that describe each name, by the name's own page and the name."""
    found: dict[tuple[str, str], tuple[str, str]] = {}
    for entry in entries():
        found.setdefault((entry.page, entry.name), (entry.page, _anchor(entry.heading)))
        for name, member in _members(entry.value) if inspect.isclass(entry.value) else ():
            qualified = f"{entry.name}.{name}"
            heading = entry.heading if isinstance(member, property) else qualified
            found[entry.page, qualified] = ((_only_wraps(entry, name) or entry).page, _anchor(heading))
    return found


def _anchor(heading: str) -> str:
    return heading.lower().replace(".", "").replace(" ", "-")


def _fenced(code: str) -> str:
    return f"```python\n{code}\n```\n"
