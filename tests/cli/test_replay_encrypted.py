"""`run replay` looks inside encrypted values if it has keys, and says so if it has none."""

from __future__ import annotations

import json
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
from pydantic import BaseModel

from streammesh import Agent, Encrypted, Run
from streammesh.runtime.encryption_keys import VARIABLE
from tests.cli.conftest import Cli, Outcome
from tests.runtime.test_encrypted import NEW, OLD, SECRET


class Mandate(BaseModel):
    maximum: int = 0
    pin: Encrypted[str] | None = None


billing = Agent("billing")


@billing.workflow("subscription")
async def subscription(run: Run, mandates: Encrypted[dict[str, Mandate]] | None = None, extra: Any = None) -> None:
    await run.sleep(86400)
    await run.signal("change", as_type=Encrypted[Mandate])


def sealed(value: Any) -> dict[str, str]:
    return {"encrypted": Encrypted.of(value).encrypted}


def start(cli: Cli, **input: Any) -> None:
    cli.ok("run", "start", "subscription", "--id", "s", *(f"{name}:={json.dumps(input[name])}" for name in input))


@pytest.fixture
def replay(cli: Cli, monkeypatch: pytest.MonkeyPatch) -> Callable[..., Outcome]:
    monkeypatch.setenv(VARIABLE, OLD)
    return partial(cli, "run", "replay", "--app", f"{__name__}:billing")


@pytest.mark.parametrize("place", ["typed", "untyped", "signal", "nested", "large"])
def test_the_check_fails_without_a_key_that_a_run_holds(cli, replay, monkeypatch, place):
    old = sealed({"typed": {SECRET: {}}, "signal": {}}.get(place, SECRET))
    field = f"encryption_key.{old['encrypted'].split('.')[1]}"
    monkeypatch.setenv(VARIABLE, f"{NEW},{OLD}")
    inputs = {
        "typed": {"mandates": old},
        "untyped": {"extra": [old]},
        "large": {"extra": ["x" * 2_000_000, old]},
        "nested": {"mandates": sealed({"a": {"pin": old}})},
    }
    start(cli, **inputs.get(place, {}))
    if place == "signal":
        cli.ok("run", "signal", "s", "change", "-p", json.dumps(old))
    assert replay("--state", "open", "--json").json == {"ok": True, "checked": 1, "skipped": {}, "mismatches": []}
    monkeypatch.setenv(VARIABLE, NEW)
    failed = replay("--state", "open", "--json")
    assert (failed.code, [group["where"] for group in failed.json["mismatches"]]) == (1, [f"subscription {field}"])
    assert replay("s").code == 1
    assert replay("s", "--allow-drop", field).code == 0


@pytest.mark.parametrize(
    ("stored", "field"),
    [
        ({"limit_cents": 5000}, "input.mandates.limit_cents"),
        ({SECRET: 1}, "input.mandates.encrypted"),
        ({"maximum": SECRET}, "input.mandates"),
    ],
)
def test_a_loss_inside_a_value_fails_the_check_and_shows_no_secret(cli, replay, stored, field):
    start(cli, mandates=sealed({SECRET: stored}))
    failed = replay("--state", "open", "--json")
    assert [group["where"] for group in failed.json["mismatches"]] == [f"subscription {field}"]
    assert SECRET not in failed.out + failed.err
    assert replay("s", "--allow-drop", field).code == 0


def test_an_unread_signal_is_checked_inside(cli, replay):
    start(cli)
    cli.ok("run", "signal", "s", "change", "-p", json.dumps(sealed({"limit_cents": 1})))
    assert "--allow-drop change.limit_cents" in replay("s").err


@pytest.mark.parametrize("selection", [["--state", "open"], ["s"], ["--journal", "-"]])
def test_a_check_without_keys_says_that_it_did_not_look_inside(cli, replay, monkeypatch, selection):
    start(cli, mandates=sealed({"a": {"limit_cents": 1}}))
    cli.ok("run", "start", "subscription", "--id", "plain")
    monkeypatch.delenv(VARIABLE)
    export = cli.ok("run", "export", "s", "plain").out
    assert "encrypted values of 1 run were not checked" in replay(*selection, stdin=export).err
    passed = replay(*selection, "--json", stdin=export)
    assert (passed.code, passed.json["encrypted_unchecked"]) == (0, 1)
    assert "encrypted" not in replay("plain").err


def test_unusable_keys_fail_the_check(cli, replay, monkeypatch):
    start(cli, extra=sealed(SECRET))
    monkeypatch.setenv(VARIABLE, "too-short")
    assert (replay("--state", "open").code, replay("s").code) == (1, 2)
