"""The two workflows of an outbound call. One starts, answers and cancels the remote task, and its child polls."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import asdict, make_dataclass
from keyword import iskeyword
from typing import TYPE_CHECKING, Any, Literal

from streammesh.errors import Declined, StepFailed, StepInDoubt
from streammesh.gateway.outbound.remote import Json, RemoteServer
from streammesh.runs.run import Run
from streammesh.wire.text_checks import check_text

if TYPE_CHECKING:
    from streammesh import Agent

OUTBOUND_PREFIX = "outbound."
# Open runs replay this module. Changing these numbers or the order of its steps needs `run.patched`.
FIRST_DELAY_S, LONGEST_DELAY_S, BACKOFF = 0.5, 60.0, 1.5
POLLS_PER_JOURNAL = 50
MAX_ROUNDS = 200
#: How long a cancellation waits for a request in progress, whose reply may hold the ID of the remote task.
CANCEL_WAIT_S = 10.0

_OPEN = ("working", "asking")
_FIELD_TYPES = {"string": str, "integer": int, "number": float, "boolean": bool, "array": list[str]}


def declare_workflows(agent: Agent, remote: RemoteServer, to: str) -> Callable[..., Any]:
    """Declare both workflows, and return the one that users call."""
    to = check_text(to, "to")

    async def request(fields: Json, unavailable_for: float) -> Json:
        return await remote.send(fields, unavailable_for)

    @agent.workflow(f"streammesh.poll.{remote.name}")
    async def poll(run: Run, task: str, answered: list[str], asking: str, delay: float) -> Json:
        """Wait until the remote task ends, or its next question is no longer ``asking``."""
        for _ in range(POLLS_PER_JOURNAL):
            await run.sleep(delay)
            reply = await _send(run, request, {"action": "read", "task": task})
            if reply["state"] not in _OPEN or _next_question(reply, answered).get("key", "") != asking:
                return reply
            delay = min(max(delay * BACKOFF, reply.get("interval", 0)), LONGEST_DELAY_S)
        return run.continue_as_new(task=task, answered=answered, asking=asking, delay=delay)

    @agent.workflow(OUTBOUND_PREFIX + remote.name)
    async def outbound(run: Run, /, **arguments: Any) -> Any:
        """Call a remote tool or agent."""
        call = OutboundCall(run, request, remote.name, remote.idempotent, to, arguments)
        try:
            return await call.result()
        except (Declined, asyncio.CancelledError):
            await call.cancel()
            raise
        except Exception:
            # The server may have been unavailable for all of `patience`, so do not wait for it again.
            await call.cancel(retry=False)
            raise

    return outbound


async def _send(run: Run, step: Callable[..., Awaitable[Json]], request: Json, at_most_once: bool = False) -> Json:
    """Repeat a request while the server is unavailable. The step decides when to give up."""
    waited, delay = 0.0, FIRST_DELAY_S
    while True:
        reply: Json = await run.step(step, request, waited, at_most_once=at_most_once)
        if reply["state"] != "unavailable" or not request.get("retry", True):
            return reply
        await run.sleep(delay)
        # The delay grows with the outage, so any `patience` fits in a journal.
        waited += delay
        delay = min(delay * 2, max(LONGEST_DELAY_S, waited / 10))


def _next_question(reply: Json, answered: list[str]) -> Json:
    return next((asked for asked in reply.get("questions", ()) if asked["key"] not in answered), {})


class OutboundCall:
    """The workflow code of one call."""

    def __init__(
        self, run: Run, step: Callable[..., Awaitable[Json]], name: str, idempotent: bool, to: str, arguments: Json
    ) -> None:
        self._run, self._step, self._name, self._idempotent, self._to = run, step, name, idempotent, to
        self._arguments = arguments
        #: The last reply that showed the remote task as open.
        self._open: Json = {}
        self._sending: asyncio.Future[Json] | None = None
        self._answered: list[str] = []

    async def result(self) -> Any:
        reply, problem = await self._request("start"), ""
        for _ in range(MAX_ROUNDS):
            if reply["state"] == "succeeded":
                return reply["result"]
            if reply["state"] not in _OPEN:
                raise StepFailed(f"outbound call {self._name!r} failed: {reply['error']}")
            self._open, task = reply, reply["task"]
            if task:
                reply, answers = await self._wait(problem)
                if not answers:
                    problem = ""
                    continue
            else:
                # Without a task, MCP expects the call again, with all answers.
                answers = {asked["key"]: await self._ask(asked, problem) for asked in reply["questions"]}
                await self._run.sleep(0 if answers else 10 * FIRST_DELAY_S)
            reply, problem = await self._request("answer", answers=answers), ""
            if reply["state"] == "rejected" and task:
                # Read again, because the task may have ended instead.
                problem, reply = reply["error"], await self._request("read")
            elif task:
                self._answered += answers
        raise StepFailed(f"outbound call {self._name!r} failed: it did not finish after {MAX_ROUNDS} rounds of input")

    async def cancel(self, *, retry: bool = True) -> None:
        """Cancel the remote task if it may still be open."""
        if self._sending and not self._sending.done():
            with suppress(TimeoutError, StepFailed):
                await asyncio.wait_for(self._sending, CANCEL_WAIT_S)
        if self._open:
            await self._request("cancel", retry=retry)

    async def _request(self, action: str, **fields: Any) -> Json:
        request = {**self._open, "action": action, "id": str(self._run.uuid()), **fields}
        starts = not request.get("task")
        if starts:
            request["arguments"] = self._arguments

        async def send() -> Json:
            try:
                reply = await _send(self._run, self._step, request, starts and not self._idempotent)
            except StepInDoubt:
                reply = {"state": "failed", "error": "the agent stopped during the request, so the tool may have run"}
            if reply["state"] in _OPEN or starts:
                self._open = reply if reply["state"] in _OPEN else {}
            return reply

        self._sending = asyncio.ensure_future(send())
        return await asyncio.shield(self._sending)

    async def _wait(self, problem: str) -> tuple[Json, Json]:
        """Return a changed reply or the answer to the next question, whichever comes first."""
        question = _next_question(self._open, self._answered)
        known = {"task": self._open["task"], "answered": self._answered, "asking": question.get("key", "")}
        polled = self._run.child(f"streammesh.poll.{self._name}", {**known, "delay": FIRST_DELAY_S})
        if not question:
            return await polled, {}
        waits = polling, asking = asyncio.ensure_future(polled), asyncio.ensure_future(self._ask(question, problem))
        try:
            await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
            return (polling.result(), {}) if polling.done() else (self._open, {question["key"]: asking.result()})
        finally:
            polling.cancel()
            asking.cancel()

    async def _ask(self, question: Json, problem: str) -> Json:
        """Return ``{"value": ...}``, or ``{}`` if a form was declined. A2A has no way to decline."""
        text = question["text"].strip()[:2000] or f"{self._name} needs input"
        text += f"\n\nThe previous answer was rejected: {problem}" if problem else ""
        if "fields" not in question:
            return {"value": await self._run.ask(text, options=question.get("options") or None, to=self._to)}
        fields, required = question["fields"], question["required"]
        try:
            if len(fields) == len(required) == 1:
                ((name, schema),) = fields.items()
                how = {"options": options} if (options := _options(schema)) else {"schema": _type(schema)}
                return {"value": {name: await self._run.ask(text, to=self._to, **how)}}
            if not all(name.isidentifier() and name[0] != "_" and not iskeyword(name) for name in fields):
                text += f"\n\nAnswer with an object that has these fields: {', '.join(fields)}"
                return {"value": await self._run.ask(text, schema=dict[str, Any], to=self._to)}
            declared: list[Any] = [
                (name, _type(one)) if name in required else (name, _type(one) | None, None)
                for name, one in fields.items()
            ]
            form: Any = await self._run.ask(text, schema=make_dataclass("Form", declared, kw_only=True), to=self._to)
            return {"value": {name: value for name, value in asdict(form).items() if value is not None}}
        except Declined:
            return {}


def _options(schema: Json) -> list[str]:
    listed = schema.get("enum") or [option.get("const") for option in schema.get("oneOf", ())]
    return list(dict.fromkeys(listed)) if all(isinstance(option, str) and option for option in listed) else []


def _type(schema: Json) -> Any:
    options = tuple(_options(schema))
    return Literal[options] if options else _FIELD_TYPES.get(str(schema.get("type")), Any)
