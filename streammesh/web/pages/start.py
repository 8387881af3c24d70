"""The page that starts a run or enqueues a task, with a form built from the published input schema."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from functools import reduce
from operator import getitem
from typing import Any

from starlette.requests import Request
from starlette.responses import Response

from streammesh.errors import InvalidName, InvalidPayload, PayloadConflict, PayloadError, RunConflict, ServerFull
from streammesh.inspection.runs.run_listing import offered_by
from streammesh.registry.interfaces import Interface, Kind, read_interface
from streammesh.serialization import codec
from streammesh.serialization.json_schema import check_value
from streammesh.serialization.value_errors import ValueMismatch
from streammesh.text.commands import command_line
from streammesh.text.printable import json_text
from streammesh.web.console import Console
from streammesh.web.guard import form_of
from streammesh.web.schema_form import Field, fields_of_schema, value_of_form
from streammesh.wire.names import check_name
from streammesh.wire.roles import without_roles


async def show(
    console: Console, request: Request, problem: str = "", status: int = 200, given: Mapping[str, str] | None = None
) -> Response:
    overview = await console.overview()
    if not any(request.query_params.get(kind, "").strip() for kind in ("workflow", "capability")):
        return await console.page(
            request,
            "start_choice.html",
            title="Start",
            workflows=without_roles(
                sorted({name.partition("@")[0] for agent in overview.agents for name in offered_by(agent)})
            ),
            capabilities=without_roles(status.capability for status in overview.capabilities if status.agents),
            command=command_line("caps ls"),
            redis=["SMEMBERS", console.mesh.keys.caps()],
        )
    kind, name, version = await _target(console, request)
    interface = await _interface(console, kind, name, version)
    fields = _fields(interface)
    versions = await _live_versions(console, name)
    given = given or (dict(form_of(request)) if request.method == "POST" else {})
    # The CLI rejects this placeholder. Without one, the command would start work that has no input.
    options = [] if fields == [] else ["-p", "INPUT_JSON"]
    return await console.page(
        request,
        "start.html",
        title=f"Start {name}",
        kind=kind,
        name=name,
        chosen=version,
        versions=versions,
        outcome=await start_outcome(console, kind, name, version),
        interface=interface,
        fields=fields,
        raw=fields is None or ("input" in given if given else "raw" in request.query_params),
        given=given,
        problem=problem,
        status=status,
        command=command_line("run start", name, options=[*options, "--version", version])
        if kind == "workflow"
        else command_line("enqueue", name, options=options),
        redis=["HGETALL", console.mesh.keys.interface(kind, interface.name)],
    )


async def submit(console: Console, request: Request) -> Response:
    mesh, form, by = console.mesh, dict(form_of(request)), console.by(request)
    kind, name, version = await _target(console, request)
    id = form.get("id", "").strip() or None
    try:
        interface = await _interface(console, kind, name, version)
        if "tab" in form:
            return await show(console, request, given=_in_other_tab(_fields(interface) or [], form))
        if id in (".", ".."):
            raise InvalidName(f"a browser cannot open the page of the ID {id!r}; choose another ID")
        input, headers = _input(interface, form), _headers(form.get("headers", ""))
        outcome = await start_outcome(console, kind, name, version)
        if kind == "workflow":
            run = await mesh.start(name, input, id=id, version=version, headers=headers)
            if run.created:
                await _record(console, "start", run=run.id, workflow=name, by=by)
            return console.done(request, outcome if run.created else "duplicate", f"/runs/{run.id}")
        task = await mesh.enqueue(name, input, id=id, headers=headers)
        if task.created:
            await _record(console, "enqueue", task=task.id, capability=name, by=by)
        return console.done(request, outcome if task.created else "duplicate", f"/tasks/{task.id}")
    except (PayloadConflict, RunConflict) as error:
        return await show(console, request, str(error), 409)
    except (PayloadError, InvalidName) as error:
        return await show(console, request, str(error), 400)


async def _record(console: Console, kind: str, **fields: str) -> None:
    # The work exists by now, and an error would invite the user to start it again.
    with suppress(ServerFull):
        await console.mesh.registry.record_act(kind, **fields)


async def _target(console: Console, request: Request) -> tuple[Kind, str, int]:
    """Return the kind, name and version in the URL. The default version is the newest that a live agent has."""
    workflow = request.query_params.get("workflow", "").strip()
    if not workflow:
        return "capability", check_name(request.query_params.get("capability", "").strip(), "capability"), 1
    name, at, version = workflow.partition("@")
    check_name(name, "workflow")
    if at and not (version.isdecimal() and len(version) < 10 and int(version) > 0):
        raise InvalidName(f"invalid version {version!r:.40}: expected a positive integer, as in {name}@2")
    return "workflow", name, int(version) if at else max(await _live_versions(console, name), default=1)


async def _live_versions(console: Console, workflow: str) -> list[int]:
    offers = (offer.partition("@") for agent in (await console.overview()).agents for offer in offered_by(agent))
    return sorted({int(version) if version.isdecimal() else 1 for name, _, version in offers if name == workflow})


async def start_outcome(console: Console, kind: Kind, name: str, version: int) -> str:
    """Return the key of the message that says what happens to new work."""
    if kind == "capability" and await console.mesh.registry.paused([name]):
        return "started-paused"
    wanted = name if version == 1 else f"{name}@{version}"
    agents = (agent for agent in (await console.overview()).agents if agent.state != "draining")
    offered = any(wanted in (offered_by(agent) if kind == "workflow" else agent.capabilities) for agent in agents)
    return "started" if offered else "started-unserved"


async def _interface(console: Console, kind: Kind, name: str, version: int) -> Interface:
    versioned = name if version == 1 else f"{name}@{version}"
    return await read_interface(console.mesh.store, console.mesh.keys, kind, versioned)


def _fields(interface: Interface) -> list[Field] | None:
    """Return the form fields, or None if the input can only be entered as JSON."""
    # Any client may have written the key, so a malformed schema is treated as missing.
    with suppress(AttributeError, TypeError):
        fields = fields_of_schema(interface.input, expand=True)
        if fields or not (interface.input or {}).get("additionalProperties"):
            return fields
    return None


def _input(interface: Interface, form: Mapping[str, str]) -> dict[str, Any]:
    """Return the submitted input. Raw JSON is not validated, so that an outdated schema cannot block a start."""
    if "input" in form:
        return codec.decode_object(form["input"].strip(), what="input")
    fields = _fields(interface)
    if fields is None or interface.input is None:
        raise InvalidPayload(f"the input schema of {interface.name} is no longer available; enter the input as JSON")
    value = value_of_form(fields, form)
    try:
        check_value(value, interface.accepted or interface.input)
    except ValueMismatch as error:
        raise InvalidPayload(f"the input is not valid: {error}") from None
    return value


def _in_other_tab(fields: list[Field], form: Mapping[str, str]) -> dict[str, str]:
    """Convert the submitted fields to JSON, or the reverse. Raises `InvalidPayload` if input would be lost."""
    given = {name: text for name, text in form.items() if name != "input"}
    if "input" not in form:
        # A field that still needs a value must not block the change.
        needed = [f for f in fields if f.default is None and f.kind != "string" and not f.nullable]
        filled = [f for f in fields if f not in needed or form.get(f"field.{f.name}")]
        return {**given, "input": json_text(value_of_form(filled, form), indent=2)}
    value = codec.decode_object(form["input"], what="input")
    for field in fields:
        with suppress(KeyError, TypeError):
            given[f"field.{field.name}"] = field.text_of(reduce(getitem, field.path, value))
    kept = value_of_form(fields, given)
    if lost := [name for name in value if name not in kept or kept[name] != value[name]]:
        raise InvalidPayload(f"the form cannot hold the value of {', '.join(lost)}; remove it, or continue in JSON")
    return given


def _headers(text: str) -> dict[str, str] | None:
    """Parse one `name=value` per line. Raises `InvalidPayload`."""
    headers = {}
    for number, line in enumerate(text.split("\n"), 1):
        name, equals, value = (part.strip(" \t\r") for part in line.partition("="))
        if name and equals:
            headers[name] = value
        elif line.strip():
            raise InvalidPayload(f"line {number} of the headers must have the form name=value, such as tenant=acme")
    return headers or None
