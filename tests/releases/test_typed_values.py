"""For generated annotations and values, the current code stores, digests, rebuilds and rejects what release 0.7 does.

This file also runs as a program, with the code of either release. It prints what it observes for each case.
"""

import asyncio
import json
import logging
import os
import re
import subprocess
import sys
import warnings

import pytest
import redis

import streammesh
from streammesh import Agent, Mesh, Run, idempotency_key
from streammesh.declarations.signature import Arguments, returned, written
from streammesh.errors import MeshError
from streammesh.runs.engine import input_digest
from streammesh.runs.engine.call_digest import description_of, payload_digest
from streammesh.serialization import codec
from streammesh.serialization.pydantic_models import makes_defaults
from streammesh.testing import working
from tests.releases.keys_app import DIGESTS
from tests.releases.release_code import ROOT, release_python, unpack_release
from tests.releases.typed_values import TypedValues, described
from tests.support.seeds import seeds

CASES, RUNS = 250, 20
#: The intended differences, as patterns for the outcome of 0.7.
INTENDED = [
    # The search for NaN crashed on a Pydantic dataclass with slots.
    r"TypeError: vars\(\) argument must have __dict__",
]


def outcome(function, *args, **kwargs):
    try:
        return described(function(*args, **kwargs))
    except Exception as error:
        # A validator's address differs in each process.
        return re.sub(r" at 0x\w+", "", f"{type(error).__name__}: {error!s}")


def annotated(annotation):
    async def echo(value, number=0):
        return value

    echo.__annotations__ = {"value": annotation, "return": annotation}
    return echo


def generated(seed, faults=None):
    values = TypedValues(seed, faults)
    while True:
        try:
            return values.kind()
        except (TypeError, RuntimeError, AttributeError):
            continue  # Pydantic or dataclasses rejects this class.


def _as_in_0_7(fields_of, *arguments):
    return {name: value for name, value in fields_of(*arguments).items() if name != "optional"}


def conversions(seed):
    """Yield the name and outcome of each conversion of one annotation's values."""
    annotation, make = generated(seed)
    function = annotated(annotation)
    try:
        takes, shape = Arguments.of("echo", function), returned(function)
    except MeshError as error:
        yield "declaration", str(error)
        return
    # Several values, because what was learned about a class from one must not decide about the next.
    for turn in range(3):
        value = make()
        payload = {"value": value, "number": turn}
        yield f"{turn} check", outcome(takes.check_classes, payload, "echo")
        yield f"{turn} bytes", outcome(codec.encode, payload)
        yield f"{turn} sorted bytes", outcome(codec.encode, payload, sort=True)
        yield f"{turn} result", outcome(written, function, value)
        yield f"{turn} strict result", outcome(written, function, value, strict=True)
        yield f"{turn} step digest", outcome(description_of, value)
        yield f"{turn} makes defaults", outcome(makes_defaults, payload)
        try:
            body = codec.encode(payload)
        except (MeshError, TypeError):
            continue
        yield f"{turn} call digest", outcome(payload_digest, payload, True)
        yield f"{turn} digest of one argument", outcome(payload_digest, {"value": value})
        yield f"{turn} call record", outcome(_as_in_0_7, input_digest.given, body, payload)
        yield f"{turn} child record", outcome(_as_in_0_7, input_digest.given_to_child, payload)
        yield f"{turn} rebuilt", outcome(takes.bind, json.loads(body), "payload", "echo")
        yield f"{turn} rebuilt result", shape and outcome(shape.build, json.loads(body)["value"])
        for number in range(2):
            damaged = {"value": TypedValues(seed * 6 + turn * 2 + number).damaged(json.loads(body)["value"])}
            yield f"{turn} damaged {number}", outcome(takes.bind, damaged, "payload", "echo")


async def calls(mesh, seed):
    """Return the idempotency keys, received values and journal digests of typed calls with one value."""
    annotation, make = generated(seed, faults=0)
    agent, value, found = Agent(f"typed-{seed}", gossip=False), make(), {}

    async def receive(value, via: str) -> None:
        found[via] = idempotency_key(), described(value, fields_set=False)

    async def child(run: Run, value) -> None:
        await run.call(receive, value=value, via="call in a child")

    async def parent(run: Run) -> None:
        await run.step(annotated(annotation), value)
        await run.call(receive, value=value, via="call")
        await run.map(receive, [{"value": value, "via": "map"}])
        await run.child(child, value=value)

    receive.__annotations__["value"] = child.__annotations__["value"] = annotation
    for function, declare in ((receive, agent.capability), (child, agent.workflow), (parent, agent.workflow)):
        declare(f"{function.__name__}-{seed}")(function)
    async with working(mesh, agent):
        # A cause replaces the randomness in a run's keys.
        await mesh.journal.start(f"parent-{seed}", {}, id=f"run-{seed}", pairs={"cause": "test"})
        run = mesh.run(f"run-{seed}")
        await run.result(60)
    for command in await run.history():
        if "args" in command:
            found[command["path"]] = {name: command.get(name) for name in (*DIGESTS, "payload", "bytes")}
    return found


async def record_calls(url, namespace, first):
    found = {}
    async with Mesh.connect(url, namespace=namespace) as mesh:
        for seed in range(first, first + RUNS):
            try:
                found |= {f"{seed} {name}": str(seen) for name, seen in (await calls(mesh, seed)).items()}
            except (MeshError, TypeError) as error:
                found[f"{seed} error"] = f"{type(error).__name__}: {error!s}"
    # The keys depend on the namespace, so both releases use the same one.
    with redis.Redis.from_url(url) as server:
        server.delete(*server.scan_iter(f"*{namespace}*", 1000))
    return found


def record(batch, *mesh):
    logging.disable()
    warnings.simplefilter("ignore")
    first = int(batch) * CASES
    if mesh:
        found = asyncio.run(record_calls(*mesh, first))
    else:
        found = {f"{seed} {name}": seen for seed in range(first, first + CASES) for name, seen in conversions(seed)}
    json.dump({"package": streammesh.__file__, **found}, sys.stdout)


def compared(tmp_path, *arguments):
    """Assert that both releases observe the same, and return the outcomes."""

    def recorded(env):
        command = release_python(__file__, *map(str, arguments))
        return json.loads(subprocess.check_output(command, env=env | {"PYTHONHASHSEED": "0"}, timeout=250))

    old = recorded(unpack_release("c2b8cee7", tmp_path / "release"))
    new = recorded({**os.environ, "PYTHONPATH": str(ROOT)})
    assert old.pop("package") != new.pop("package")
    excused = {name.split()[0] for name, seen in old.items() if re.search("|".join(INTENDED), seen or "")}
    names = [name for name in old | new if old.get(name) != new.get(name) and name.split()[0] not in excused]
    assert not names, "\n".join(f"{name}\n  0.7: {old.get(name)}\n  now: {new.get(name)}" for name in names[:10])
    return new


@pytest.mark.costly
@pytest.mark.parametrize("batch", seeds(1, with_slow=5))
def test_values_are_converted_as_in_release_0_7(tmp_path, batch):
    found = compared(tmp_path, batch)
    rebuilt = [seen for name, seen in found.items() if name.endswith("rebuilt")]
    assert sum(seen.startswith("(dict") for seen in rebuilt) > CASES
    assert sum(seen.startswith("InvalidPayload") for seen in rebuilt) > 5


@pytest.mark.costly
@pytest.mark.full
@pytest.mark.parametrize("batch", seeds(1, with_slow=3))
def test_typed_calls_have_the_keys_and_digests_of_release_0_7(url, namespace, tmp_path, batch):
    found = compared(tmp_path, batch, url, namespace)
    assert sum(name.endswith("call in a child") for name in found) > RUNS / 3


if __name__ == "__main__":
    record(*sys.argv[1:])
