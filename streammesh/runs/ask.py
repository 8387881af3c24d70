"""Implements `Run.ask`. People find and answer the questions through `streammesh.runs.inbox`."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from typing import Any

from streammesh.declarations.signature import asked_shape
from streammesh.errors import ConfigError, InvalidPayload
from streammesh.runs.engine.call_digest import main_description, value_digest
from streammesh.runs.engine.commands import SAME_WAIT_MS, Commands
from streammesh.runs.engine.edited_calls import Remedy
from streammesh.runs.engine.input_digest import digested
from streammesh.runs.engine.journal_records import Record
from streammesh.runs.engine.outbox import Effect
from streammesh.runs.engine.typed_journal_values import with_defaults
from streammesh.serialization import codec
from streammesh.serialization.accepted_schema import AcceptedWriter
from streammesh.serialization.json_schema import schema_of
from streammesh.serialization.value_builders import Shape
from streammesh.serialization.value_errors import ValueMismatch
from streammesh.text.printable import logger
from streammesh.wire import option_checks
from streammesh.wire.names import check_name
from streammesh.wire.text_checks import check_text, truncated

#: Includes the options or schema. An open question is stored in the run's record.
MAX_QUESTION_BYTES = 16 * 1024
#: The data has a separate limit, so that its size never decides whether a question can be asked again.
MAX_DATA_BYTES = 16 * 1024
#: The question's first line names its journal record.
MAX_NAME_CHARS = 200

_AGAIN = object()
_log = logger("streammesh.agent")


@dataclass(frozen=True, slots=True)
class AnswerDetails:
    """The result of ``run.ask(…, details=True)``: the answer's ``value``, who gave it (``by``), and their ``note``."""

    value: Any
    by: str
    note: str


async def ask(
    commands: Commands,
    question: str,
    options: Sequence[str] | None,
    schema: Any,
    to: str,
    timeout: float | timedelta | None,
    label: str = "",
    data: Any = None,
) -> AnswerDetails:
    """Ask a question, wait for the answer, and deserialize it. See `Run.ask`, whose ``name`` is ``label``."""
    body, shape = _checked(question, options, schema, to)
    if label != "":
        body["name"] = check_name(label, "question name")
    # Each generation has its own paths, so a late answer cannot reach a later question.
    path_name = f"ask-{commands.cursor.start.generation}" if commands.cursor.start.generation else "ask"
    path, name = commands.path(path_name), truncated(question.strip().partition("\n")[0], MAX_NAME_CHARS)
    duration = option_checks.seconds_left(timeout, "timeout", error=InvalidPayload) if timeout is not None else None
    end = commands.loop.now + duration if duration is not None else None
    rejected: list[str] = []
    explained = False
    # A name that an earlier question has does not identify this one.
    remedy, own_name = Remedy.REPEAT, "" if label in commands.asked else label
    while True:
        left = max(1, int((end - commands.loop.now) * 1000)) if end is not None else 0
        if label in commands.asked or (label and commands.cursor.start.generation):
            body["repeated"] = True
        if label and label not in commands.asked:
            commands.asked += (label,)
        text = codec.encode(body, limit=MAX_QUESTION_BYTES, what="question")
        if commands.may_send(path):
            text = _with_details(text, data, schema, len(rejected), explained)
        given = _record_fields(body, own_name, data, left)
        if rejected:
            given |= {"replaces": rejected[-1], "problem": body["problem"]}
        digest = partial(value_digest, [question, body.get("options")], to=to, data=data is not None and given["terms"])
        commands.identify(path, "ask", name, given, digest)
        known = _issue(commands, name, given, Effect("ask", path, (left, to, text)), remedy)
        answer = await _answer(commands, path, known, left)
        by, note = commands.respondents.pop(path, ("", ""))
        if answer is _AGAIN:
            path = commands.path(path_name)
            if _is_other(known, given):
                # A question that contains the wall clock would be asked forever.
                remedy, end = Remedy.REFUSE, commands.loop.now + duration if duration is not None else None
            continue
        try:
            if known.get("digest") != given.get("digest") and "options" in body and answer not in body["options"]:
                raise ValueMismatch(f"{answer!r:.80} is no longer one of the options")
            return AnswerDetails(
                answer if shape is None else with_defaults(commands, path, shape.build, answer), by, note
            )
        except ValueMismatch as error:
            # Only the workflow can run custom validators. An invalid answer does not fail the run: it asks again.
            body["problem"] = truncated(_problem(commands, error, to), MAX_NAME_CHARS)
            rejected.append(path)
            explained = not error.private
            path = commands.path(path_name)
            commands.check_past(path, f"invalid answer to {question!r:.80}: {error}")


async def _answer(commands: Commands, path: str, known: Record, timeout_ms: int) -> Any:
    """Wait for the outcome. Return `_AGAIN` if it was for another question, or for a shorter timeout."""
    began = commands.loop.now
    try:
        answer = await commands.outcome(path, ("ask",))
    except Exception as error:
        # Records of 0.8 lack the timeout.
        waited = known.get("timeout", 1000 * (commands.loop.now - began))
        is_longer = commands.cursor.finds_edits and (not timeout_ms or timeout_ms > waited + SAME_WAIT_MS)
        if not commands.must_repeat(path, is_early=is_longer and isinstance(error, TimeoutError)):
            raise
        return _AGAIN
    return _AGAIN if commands.must_repeat(path) else answer


def _with_details(question: bytes, data: Any, schema: Any, rejections: int, explained: bool) -> bytes:
    """Add what does not count toward the question's size limit. Raises InvalidPayload or PayloadTooLarge."""
    details = b',"rejections":%d' % rejections if rejections else b""
    details += b',"explained":true' * explained
    if data is not None:
        body = codec.encode(data, limit=MAX_DATA_BYTES, depth=codec.MAX_DEPTH - 1, what="data of the question")
        details += b',"data":%b' % body
    # Pydantic accepts more than its JSON Schema says. Without its rules, only `certain_rules` are checked.
    with suppress(Exception):
        writer = AcceptedWriter()
        accepts = writer.document(writer.write(schema))
        if writer.has_pydantic:
            details += b',"accepts":%b' % codec.encode(accepts, limit=4 * MAX_QUESTION_BYTES, depth=codec.MAX_DEPTH - 1)
    return b"%b%b}" % (question[:-1], details)


def _problem(commands: Commands, error: ValueMismatch, to: str) -> str:
    """Say why an answer was rejected. A gateway's caller does not get the text of a validator's unexpected error."""
    if to != "caller" or not error.private:
        return str(error)
    if not commands.loop.replays:
        _log.warning("a validator failed on a caller's answer, so the question is asked again: %s", error)
    return "the answer could not be validated"


def _record_fields(body: dict[str, Any], name: str, data: Any, timeout_ms: int) -> Record:
    fields: Record = {"to": body["to"]} if body["to"] else {}
    fields |= digested([body["question"], body.get("options")])
    fields["terms"] = digested([body.get("options"), None if data is None else main_description(data)])["digest"]
    if name:
        fields["label"] = name
    if timeout_ms:
        fields["timeout"] = timeout_ms
    return fields


def _key(question: Record, like: Record, by: str = "digest") -> str:
    """Identify a question by its text or its name. The record ``like`` has no terms if it is from release 0.8."""
    return f"{question.get('to', '')} {question.get(by)} {question.get('terms') if 'terms' in like else ''}"


def _subject(known: Record, given: Record) -> str:
    """A name stands for the text."""
    return "label" if "label" in known and "label" in given else "digest"


def _is_other(known: Record, given: Record) -> bool:
    by = _subject(known, given)
    return _key(known, known, by) != _key(given, known, by)


def _issue(commands: Commands, name: str, given: Record, effect: Effect, remedy: Remedy) -> Record:
    """Issue a question, and return its record. Raises NonDeterminism."""
    path = effect.path
    known = commands.cursor.known.get(path)
    if known is None or known["what"] != "ask":
        commands.issue("ask", name, given, effect, path)
        if commands.edits.displaced:
            commands.check_new_call(path, "ask", name, _key(given, given, "label"), _key(given, given), _key(given, {}))
        return given
    # The rule for edits decides about the text, so `issue` compares only the position.
    commands.issue("ask", known["name"], known, effect, path)
    if "digest" in known:
        # Only different names tell more than the texts do about a question that has moved.
        by = "digest" if known.get("label") == given.get("label") else _subject(known, given)
        remedy = remedy if _is_other(known, given) else Remedy.KEEP
        commands.note_edit(known, _key(known, known, by), _key(given, known, by), remedy)
    return known


def _checked(question: Any, options: Sequence[str] | None, schema: Any, to: str) -> tuple[dict[str, Any], Shape | None]:
    """Validate a question, and return its stored form and the answer's decoder."""
    if not isinstance(question, str) or not question.strip():
        raise InvalidPayload(
            f"invalid question {question!r:.80}: expected a non-empty string, such as 'Refund 480 EUR?'"
        )
    body: dict[str, Any] = {"question": question, "to": check_text(to, "to")}
    if options is not None:
        if schema is not None:
            raise ConfigError("run.ask got both options= and schema=; pass one of them, not both")
        listed = [
            check_text(item, "option") for item in option_checks.several(options, "options", error=InvalidPayload)
        ]
        if not listed or len(set(listed)) < len(listed) or "" in listed:
            raise InvalidPayload(
                f"invalid options={listed!r:.80}: expected one or more non-empty strings, without duplicates"
            )
        return {**body, "options": listed}, None
    if schema is None:
        return body, None
    shape = asked_shape(schema, f"the answer to {question!r:.80}")
    return {**body, "schema": schema_of(schema)}, shape
