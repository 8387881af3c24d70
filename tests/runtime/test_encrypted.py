"""`Encrypted` keeps a value's type, and neither the value nor a key appears in what is stored or raised."""

from __future__ import annotations

import asyncio
import base64
import traceback
from collections.abc import AsyncIterator
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from typing import TypedDict

import pydantic
import pytest
from jsonschema import Draft202012Validator

from streammesh import Agent, Encrypted, Run
from streammesh.agent.tasks.key_check import log_missing_key
from streammesh.errors import ConfigError, InvalidPayload, RunFailed, TaskError
from streammesh.runtime.encryption_keys import FILE_VARIABLE, VARIABLE
from streammesh.serialization import codec
from streammesh.serialization.accepted_schema import AcceptedWriter
from streammesh.serialization.interface_schema import SchemaWriter
from streammesh.serialization.value_builders import shape_of
from tests.cli.conftest import Cli
from tests.support.data_scan import places_with
from tests.support.eventually import eventually

OLD, NEW = (base64.b64encode(bytes([n]) * 32).decode() for n in (1, 255))
SECRET = "MARKER-4242"


@dataclass(frozen=True)
class Card:
    number: str
    expires: date


@dataclass
class Order:
    card: Encrypted[Card]


class Customer(pydantic.BaseModel):
    cards: list[Encrypted[Card]]
    pin: Encrypted[Decimal] | None = None


class Login(TypedDict):
    token: Encrypted[str]


CARD = Card(SECRET, date(2030, 1, 1))
agent = Agent("shop")


@agent.capability("charge")
async def charge(
    card: Encrypted[Card] | None = None,
    order: Order | None = None,
    customer: Customer | None = None,
    logins: list[Login] | None = None,
) -> Encrypted[str]:
    return SECRET


@agent.batch("charge-all")
async def charge_all(orders: list[Order]) -> list[int]:
    return [order.card.reveal().expires.year for order in orders]


@agent.capability("isolated", isolation="process")
def isolated(card: Encrypted[Card]) -> int:
    return card.reveal().expires.year


@agent.capability("any-card")
async def any_card(passed_on: dict | None = None, **cards: Encrypted[Card]) -> int:
    return cards["card"].reveal().expires.year


@pytest.fixture(autouse=True)
def keys(tmp_path, monkeypatch):
    (file := tmp_path / "keys").write_text(OLD)
    monkeypatch.setenv(FILE_VARIABLE, str(file))
    # The warning is logged once for each agent ID, and the IDs repeat in every test.
    log_missing_key.cache_clear()
    return file


def received(annotation, value):
    return shape_of(annotation).build(codec.decode(codec.encode(value)))


def shown(caught):
    return "".join(traceback.format_exception(caught.value))


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (str, ""),
        (None, None),
        (Card, CARD),
        (dict[int, list[Card]], {1: [CARD]}),
        (tuple[Decimal, str], (Decimal(1), "1")),
    ],
)
def test_reveal_returns_the_typed_value_before_and_after_transport(annotation, value):
    sent = Encrypted.of(value)
    assert sent.reveal() == received(Encrypted[annotation], sent).reveal() == value
    assert Encrypted[annotation](encrypted=sent.encrypted).reveal() == value
    assert sent == Encrypted.of(value) != Encrypted.of("other")
    assert SECRET not in f"{sent!r} {vars(sent)}"


def test_strings_beside_other_types_stay_strings():
    value = {"day": date(2030, 1, 1), "note": "2031-01-01", "items": [Decimal(1), "2"]}
    revealed = Encrypted.of(value).reveal()
    assert (revealed["note"], revealed["items"][1]) == ("2031-01-01", "2")


def test_fields_of_models_and_dataclasses_keep_their_own_types():
    customer = received(Customer, Customer(cards=[Encrypted.of(CARD)], pin=Encrypted.of("12")))
    assert (customer.cards[0].reveal(), customer.pin.reveal()) == (CARD, Decimal(12))
    assert received(Order, Order(Encrypted.of(CARD))).card.reveal() == CARD
    assert "encrypted" in Customer.model_json_schema()["properties"]["cards"]["items"]["properties"]


def test_the_first_key_encrypts_and_all_decrypt(keys, monkeypatch):
    stored = Encrypted("v1.04c264ff.wKQeDkBRZUpiHDetwkO-oBYM39clcyTNsLcCTOU=")
    assert Encrypted.of(SECRET) == stored
    monkeypatch.delenv(FILE_VARIABLE)
    monkeypatch.setenv(VARIABLE, f"{NEW}, {OLD}")
    newer = Encrypted.of(SECRET)
    assert stored.reveal() == SECRET
    monkeypatch.setenv(VARIABLE, NEW)
    assert newer.reveal() == SECRET
    with pytest.raises(ConfigError, match=f"lacks the encryption key {stored.encrypted[3:11]}"):
        stored.reveal()


@pytest.mark.parametrize(("text", "problem"), [("", "no encryption key"), (f"{OLD}\n{SECRET}", "key 2 in the file")])
def test_errors_about_keys_quote_none(keys, text, problem):
    keys.write_text(text)
    with pytest.raises(ConfigError, match=problem) as caught:
        Encrypted.of(1)
    assert SECRET not in shown(caught)
    assert OLD not in shown(caught)


def test_errors_about_values_quote_none():
    token = Encrypted.of(SECRET).encrypted
    for problem, call in {
        "use Encrypted.of": lambda: Encrypted(SECRET),
        "is damaged": Encrypted(token[:15] + token[15:].swapcase()).reveal,
        "not a valid date": received(Encrypted[date], Encrypted(token)).reveal,
    }.items():
        with pytest.raises(InvalidPayload, match=problem) as caught:
            call()
        assert SECRET not in shown(caught)


async def test_a_plain_value_in_place_of_an_encrypted_one_is_never_stored(mesh, serve, caplog):
    for callee, fields in [
        (charge, {"card": SECRET}),
        (charge, {"card": CARD}),
        (charge, {"card": {"encrypted": SECRET}}),
        (charge, {"order": Order(CARD)}),
        (charge, {"customer": {"cards": [CARD]}}),
        (charge, {"customer": Customer.model_construct(cards=[SECRET])}),
        (charge, {"logins": [{"token": Encrypted.of("")}] * 9 + [{"token": SECRET}]}),
        (charge_all, {"card": CARD}),
        (any_card, {"card": CARD}),
    ]:
        with pytest.raises(InvalidPayload, match=r"Encrypted\.of") as caught:
            await mesh.enqueue(callee, **fields)
        assert SECRET not in shown(caught)
        with pytest.raises(InvalidPayload, match=r"Encrypted\.of"):
            await mesh.enqueue_many(callee, [fields])
    await serve(agent)
    with pytest.raises(TaskError, match="result is invalid, and was not stored"):
        await mesh.call(charge)
    assert not await places_with(SECRET, mesh)
    assert SECRET not in caplog.text


@pytest.mark.parametrize("callee", [charge_all, isolated, any_card])
async def test_a_task_waits_for_its_key_and_says_why(mesh, serve, keys, caplog, callee):
    task = await mesh.enqueue(callee, card=Encrypted.of(CARD))
    keys.write_text(NEW)
    await serve(agent)

    async def explained():
        return "lacks the encryption key" in str(await task.record())

    await eventually(explained)
    assert "lacks the encryption key" in caplog.text
    keys.write_text(f"{NEW}\n{OLD}\n")
    assert await task.result(60) == 2030


@pytest.mark.parametrize("kind", ["task result", "step result", "step argument"])
async def test_work_without_its_key_does_not_begin(mesh, serve, keys, caplog, kind):
    own, began = Agent("bank"), []

    @own.capability("issue")
    async def issue() -> Encrypted[Card]:
        began.append(1)
        return Encrypted.of(CARD)

    def check(order: Order) -> bool:
        began.append(1)
        return order.card.reveal() == CARD

    @own.workflow("pay")
    async def pay(run: Run, order: Order) -> bool:
        if kind == "step argument":
            return await run.step(check, order, at_most_once=True)
        return await (run.call(issue) if kind == "task result" else run.step(issue)) == order.card

    run = await mesh.start(pay, order=Order(Encrypted.of(CARD)))
    keys.write_text("")
    await serve(own)

    async def explained():
        return (
            "encryption key" in (await asyncio.to_thread(Cli(mesh.url, mesh.namespace), "run", "explain", run.id)).out
        )

    await eventually(explained)
    assert not began
    keys.write_text(OLD)
    assert (await run.result(60), began) == (True, [1])


@pytest.mark.parametrize("method", ["of", "reveal"])
async def test_both_methods_raise_in_workflow_code(mesh, serve, method):
    own = Agent("bank")

    @own.workflow("pay")
    async def pay(run: Run, card: Encrypted[str]) -> None:
        Encrypted.of(1) if method == "of" else card.reveal()

    await serve(own)
    with pytest.raises(RunFailed, match="was called in workflow code"):
        await (await mesh.start(pay, card=Encrypted.of(SECRET))).result(30)


def test_stubs_keep_the_annotation(url, namespace):
    text = Cli(url, namespace).ok("stubs", "--app", f"{__name__}:agent").out
    assert "from streammesh import Encrypted, " in text
    assert "def isolated(card: Encrypted[Card])" in text


async def test_a_task_needs_no_key_for_a_value_that_it_takes_as_a_dict(mesh, serve, keys):
    foreign = Encrypted.of(SECRET)
    keys.write_text(NEW)
    await serve(agent)
    assert await mesh.call(any_card.with_options(timeout=30), passed_on=foreign, card=Encrypted.of(CARD)) == 2030


async def test_a_step_that_lacks_its_key_lets_the_running_steps_finish(mesh, serve, keys, caplog):
    own, mailing, blocked, mailed = Agent("bank"), asyncio.Event(), asyncio.Event(), []

    async def mail() -> None:
        mailing.set()
        await blocked.wait()
        mailed.append(1)

    async def prepare() -> None:
        await mailing.wait()

    async def use(card: Encrypted[str]) -> int:
        return len(card.reveal())

    @own.workflow("pay")
    async def pay(run: Run, card: Encrypted[str]) -> int:
        sending = asyncio.ensure_future(run.step(mail, at_most_once=True))
        await run.step(prepare)
        return (await asyncio.gather(run.step(use, card, at_most_once=True), sending))[0]

    async def prepared():
        return any(record.get("name") == "prepare" for record in await run.history())

    run = await mesh.start(pay, card=Encrypted.of(SECRET))
    keys.write_text(NEW)
    await serve(own)
    await eventually(prepared)
    blocked.set()
    await eventually(lambda: "lacks the encryption key" in caplog.text)
    keys.write_text(OLD)
    assert (await run.result(60), mailed) == (len(SECRET), [1])


@pytest.mark.parametrize("kind", [SchemaWriter, AcceptedWriter])
def test_the_schemas_of_a_gateway_allow_only_ciphertext(kind):
    good = {"encrypted": Encrypted.of(CARD).encrypted}
    for annotation, payload in {Order: lambda card: {"card": card}, Customer: lambda card: {"cards": [card]}}.items():
        validator = Draft202012Validator((writer := kind()).document(writer.write(annotation)))
        cards = [good, SECRET, {"number": SECRET}, {"encrypted": SECRET}, good | {"number": SECRET}]
        assert [card for card in cards if validator.is_valid(payload(card))] == [good]


async def test_encrypted_chunks_may_be_combined_into_a_plain_result(mesh, serve):
    own = Agent("bank")

    @own.capability("issue", result=len)
    async def issue() -> AsyncIterator[Encrypted[str]]:
        yield Encrypted.of(SECRET)

    await serve(own)
    assert await mesh.call("issue") == 1


@pytest.mark.parametrize(("variable", "message"), [(VARIABLE, "both .* are set"), (FILE_VARIABLE, "cannot be read")])
def test_a_key_in_the_wrong_variable_is_refused_without_being_shown(monkeypatch, variable, message):
    monkeypatch.setenv(variable, OLD)
    with pytest.raises(ConfigError, match=message) as caught:
        Encrypted.of(SECRET)
    assert OLD not in shown(caught)
