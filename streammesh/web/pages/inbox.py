"""The list of open questions and their answer forms, for logged-in users and for answer links."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from starlette.requests import Request
from starlette.responses import Response

from streammesh.errors import InvalidPayload, PayloadError, QuestionClosed, QuestionNotFound, RunNotFound
from streammesh.inspection.runs.answer_verdict import asked_again, verdict
from streammesh.runs.inbox import Question, typed
from streammesh.store.lenient_replies import whole
from streammesh.text.commands import command_line
from streammesh.web.console import Console
from streammesh.web.guard import current_user, form_of, link_of
from streammesh.web.list_filter import ListFilter
from streammesh.web.outcomes import DONE
from streammesh.web.schema_form import Field, fields_of_schema, value_of_form

LIMIT = 100


async def listing(console: Console, request: Request) -> Response:
    to = request.query_params.get("to", "").strip()
    header = request.query_params.get("header", "").strip()
    wanted = ListFilter.of({"header": header}).arguments()["headers"]
    questions = await console.read(
        ("questions", to, header), lambda: console.mesh.inbox.questions(to or None, LIMIT, header=wanted)
    )
    return await console.page(
        request,
        "inbox.html",
        title="Inbox",
        questions=questions,
        to=to,
        header=header,
        limit=LIMIT,
        command=command_line("inbox ls", options=[*["--to", to] * bool(to), *["--header", header] * bool(header)]),
        redis=["ZRANGE", console.mesh.keys.asks(), "0", "9", "WITHSCORES"],
    )


async def show(console: Console, request: Request, problem: str = "", status: int = 200, asked: int = 0) -> Response:
    id = request.path_params["id"]
    try:
        question = await _current(console, request, asked)
    except (QuestionClosed, QuestionNotFound) as error:
        question, problem = None, problem or str(error)
        status = status if status != 200 else 410 if isinstance(error, QuestionClosed) else 404
    return await console.page(
        request,
        "question.html",
        title="Question",
        run=question.run if question else id.rpartition("/")[0] or id,
        **_form(request, question, problem),
        status=status,
        command=command_line("inbox show", question.id if question else id),
        acting=command_line("inbox answer", question.id, next(iter(question.options or ()), "ANSWER"))
        if question
        else "",
        redis=["HGETALL", console.mesh.keys.run(id.rpartition("/")[0])] if "/" in id else (),
    )


async def answer(console: Console, request: Request) -> Response:
    asked = whole(dict(form_of(request)).get("asked"))
    try:
        question = await _current(console, request, asked)
        asked = question.asked_ms
        outcome = await _submit(console, request, question, current_user(request), "web")
    except (PayloadError, QuestionClosed, QuestionNotFound) as error:
        status = 400 if isinstance(error, PayloadError) else 409 if isinstance(error, QuestionClosed) else 404
        return await show(console, request, str(error), status, asked)
    return console.done(request, outcome, f"/runs/{question.run}")


async def show_linked(
    console: Console, request: Request, problem: str = "", status: int = 200, *, done: str = ""
) -> Response:
    """Show only the linked question, or its outcome if it is closed."""
    question = None
    try:
        question = await _current(console, request, link_of(request).asked)
    except (QuestionClosed, QuestionNotFound) as error:
        if not done:
            by, verb = getattr(error, "by", ""), "declined" if " already declined " in str(error) else "answered"
            problem, status = f"{by} has {verb} it." if by else "It no longer accepts answers.", 410
    return console.bare_page(
        request,
        "linked_question.html",
        status,
        **_form(request, question, problem),
        done=done,
        shows_data=link_of(request).shows_data,
        now=await console.mesh.status.now_ms(),
    )


async def answer_linked(console: Console, request: Request) -> Response:
    """Record an answer under the name in the link. The link stays valid while the workflow rejects its answers."""
    try:
        question = await _current(console, request, link_of(request).asked)
        outcome = await _submit(console, request, question, link_of(request).by, "link")
    except PayloadError as error:
        # The holder of a link has no use for a command.
        return await show_linked(console, request, str(error).partition("; see streammesh ")[0], 400)
    except (QuestionClosed, QuestionNotFound):
        return await show_linked(console, request)
    return await show_linked(console, request, done=DONE[outcome])


async def _current(console: Console, request: Request, asked_ms: int) -> Question:
    """Return the question that was asked then (0 for any time), or its successor after a rejected answer."""
    id = request.path_params["id"]
    try:
        question = await console.mesh.inbox.question(id)
    except QuestionClosed:
        run, _, path = id.rpartition("/")
        with suppress(RunNotFound):
            if asked_ms and (again := asked_again(await console.mesh.journal.head(run), path, asked_ms)):
                return await console.mesh.inbox.question(again)
        raise
    if asked_ms not in (0, question.asked_ms):
        raise QuestionClosed(f"nothing was sent, because a new run with this ID has asked a different question as {id}")
    return question


def _form(request: Request, question: Question | None, problem: str) -> dict[str, Any]:
    given = dict(form_of(request)) if request.method == "POST" else {}
    return {"question": question, "fields": question and _fields(question), "problem": problem, "given": given}


def _fields(question: Question) -> list[Field] | None:
    """Return the inputs for an object, or the one input for a date or a number. Other answers have one text box."""
    schema = question.schema or {}
    if any("format" in part or part.get("type") in ("integer", "number") for part in schema.get("anyOf", [schema])):
        schema = {"properties": {"answer": schema}, "required": ["answer"]}
    return fields_of_schema(schema)


async def _submit(console: Console, request: Request, question: Question, by: str, via: str) -> str:
    """Apply the submitted form, and return a key of `DONE`. Raises `PayloadError` or `QuestionClosed`."""
    form, mesh = dict(form_of(request)), console.mesh
    if whole(form.get("asked")) not in (0, question.asked_ms):
        raise InvalidPayload("Nothing was sent, because the run has asked again. Check the question and resubmit.")
    if via == "web" and form.get("act") == "decline":
        await mesh.inbox.decline(question, by=by, note=form.get("note", ""), via=via)
        return "declined"
    await mesh.inbox.answer(question, _answer(question, form), by=by, note=form.get("note", ""), via=via)
    outcome = await verdict(mesh.inbox, mesh.journal, mesh.registry, question)
    console.forget()
    if not isinstance(outcome, str):
        problem = outcome.public_problem if via == "link" else outcome.problem
        raise InvalidPayload(f"The workflow rejected your answer: {problem}")
    return outcome


def _answer(question: Question, form: Mapping[str, str]) -> Any:
    """Convert the submitted form to an answer. Raises `PayloadError`."""
    if question.options or question.schema is None:
        return form.get("answer", "")
    if (fields := _fields(question)) is None or "answer" in form:
        return typed(form.get("answer", ""), question.schema)
    value = value_of_form(fields, form)
    return value if "properties" in question.schema else value.get("answer")
