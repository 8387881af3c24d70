"""Turns an interrupt into a question in the inbox, and a person's answer into the value that the node expects."""

import json
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Annotated, Any

from langgraph.types import Interrupt
from pydantic import WithJsonSchema

from streammesh import Run
from streammesh.integrations.llm.approvals import _fitting

_REFUSALS = frozenset(("no", "n", "deny", "denied", "reject", "rejected", "decline", "declined", "cancel"))


class NegativeAnswer(str):
    """An answer such as "no". It is false, because nodes write both ``if answer:`` and ``if answer == "no":``."""

    __slots__ = ()

    def __bool__(self) -> bool:
        return False


async def answer(
    run: Run,
    on_interrupt: Callable[[Interrupt], Awaitable[Any]] | None,
    interrupt: Interrupt,
    invalid: list[tuple[Any, str]],
) -> Any:
    """Return the resume value. ``invalid`` has the answers that the node has rejected, with the reasons."""
    if on_interrupt is not None:
        if len(invalid) > 1 and invalid[-1] == invalid[-2]:
            raise ValueError(f"on_interrupt has returned the same invalid answer twice: {invalid[-1][1]}")
        return await on_interrupt(interrupt)
    value, schema, reserved = interrupt.value, interrupt.response_schema, ""
    if isinstance(value, dict) and value.keys() == {"action_requests", "review_configs"}:
        reviews = zip(value["action_requests"], value["review_configs"], strict=True)
        return {"decisions": [await _decision(run, action, rules["allowed_decisions"]) for action, rules in reviews]}
    asked = {**value} if _is_for_ask(value) else {"question": value}
    if not isinstance(text := asked.pop("question"), str) or not text.strip():
        text = _shown(text)
    if isinstance(schema, dict) and "options" not in asked:
        reserved = json.dumps(schema := _inlined(schema, schema.get("$defs", {})))  # It counts toward the size limit.
        asked["schema"] = Annotated[Any, WithJsonSchema(schema)]
    problem = f"Invalid answer: {invalid[-1][1][:500]}\n\n" if invalid else ""
    given = await run.ask(_fitting(reserved + problem + text).removeprefix(reserved), **asked)
    if "schema" in asked or not isinstance(given, str):
        return given
    if (word := given.strip().lower()) in ("true", "false") and "options" not in asked:
        return word == "true"
    if word.startswith(("{", "[")) and "options" not in asked:
        with suppress(ValueError):
            return json.loads(given)
    return NegativeAnswer(given) if word.rstrip(".!") in _REFUSALS or word == "false" else given


async def _decision(run: Run, action: dict[str, Any], allowed: list[str]) -> Any:
    """Ask about one tool call for LangChain's ``HumanInTheLoopMiddleware``. An edit is the new arguments."""
    call = f"{action['name']} with {_shown(action['args'])}"
    given = await run.ask(_fitting(f"Allow {call}?\n\n{action.get('description', '')}"), options=allowed, details=True)
    if given.value == "edit":
        arguments = await run.ask(_fitting(f"New arguments instead of {call}"), schema=dict[str, Any])
        return {"type": "edit", "edited_action": {"name": action["name"], "args": arguments}}
    if given.value == "respond":
        return {"type": "respond", "message": given.note or await run.ask(_fitting(f"Result of {call}"), schema=str)}
    return {"type": given.value} | ({"message": given.note} if given.note and given.value == "reject" else {})


def _is_for_ask(value: Any) -> bool:
    if not isinstance(value, dict) or not {"question"} <= value.keys() <= {"question", "options", "to", "timeout"}:
        return False
    options = value.get("options", ["any"])
    texts = [value.get("to", ""), *options] if options and isinstance(options, list | tuple) else [None]
    return all(isinstance(text, str) for text in texts)


def _shown(value: Any) -> str:
    return json.dumps(value, default=repr, ensure_ascii=False)


def _inlined(schema: Any, definitions: dict[str, Any]) -> Any:
    """Resolve references, which Pydantic cannot pass on. Only the node validates a recursive part."""
    if not isinstance(schema, dict):
        return [_inlined(item, definitions) for item in schema] if isinstance(schema, list) else schema
    if isinstance(target := schema.get("$ref"), str):
        return _inlined(definitions.get(name := target.rpartition("/")[2], {}), definitions | {name: {}})
    return {key: _inlined(item, definitions) for key, item in schema.items() if key != "$defs"}
