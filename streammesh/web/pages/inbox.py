"""The list of open questions and their answer forms, for logged-in users and for answer links."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from starlette.requests import Request
from starlette.responses import Response

from streammesh.errors import PayloadError, QuestionClosed, QuestionNotFound
from streammesh.runs.inbox import Question, typed
from streammesh.text.commands import command_line
from streammesh.web.console import Console
from streammesh.web.guard import current_user, form_of, link_of
from streammesh.web.list_filter import ListFilter
from streammesh.web.outcomes import DONE
from streammesh.web.schema_form import fields_of_schema, value_of_form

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


async def show(console: Console, request: Request, problem: str = "", status: int = 200) -> Response:
    id = request.path_params["id"]
    try:
        question = await console.mesh.inbox.question(id)
    except (QuestionClosed, QuestionNotFound) as error:
        question, problem = None, problem or str(error)
        status = status if status != 200 else 410 if isinstance(error, QuestionClosed) else 404
    return await console.page(
        request,
        "question.html",
        title="Question",
        run=question.run if question else id.rpartition("/")[0] or id,
        question=question,
        fields=fields_of_schema(question.schema) if question else None,
        problem=problem,
        given=dict(form_of(request)) if request.method == "POST" else {},
        status=status,
        command=command_line("inbox show", id),
        acting=command_line("inbox answer", question.id, next(iter(question.options or ()), "ANSWER"))
        if question
        else "",
        redis=["HGETALL", console.mesh.keys.run(id.rpartition("/")[0])] if "/" in id else (),
    )


async def answer(console: Console, request: Request) -> Response:
    try:
        question = await console.mesh.inbox.question(request.path_params["id"])
        if (form := dict(form_of(request))).get("act") == "decline":
            note = form.get("note", "").strip()
            await console.mesh.inbox.decline(question, by=current_user(request), note=note, via="web")
            return console.done(request, "declined", f"/runs/{question.run}")
        await _submit(console, request, question, current_user(request), "web")
    except (PayloadError, QuestionClosed) as error:
        return await show(console, request, str(error), 409 if isinstance(error, QuestionClosed) else 400)
    return console.done(request, "answered", f"/runs/{question.run}")


async def show_linked(
    console: Console, request: Request, problem: str = "", status: int = 200, *, done: str = ""
) -> Response:
    """Show only the linked question, or its outcome if it is closed."""
    question = None
    try:
        question = await _linked(console, request)
    except (QuestionClosed, QuestionNotFound) as error:
        if not done:
            by = getattr(error, "by", "")
            problem = f"{by} has answered it." if by else "It no longer accepts answers."
            status = 410
    return console.bare_page(
        request,
        "linked_question.html",
        status,
        question=question,
        fields=fields_of_schema(question.schema) if question else None,
        problem=problem,
        done=done,
        shows_data=link_of(request).shows_data,
        given=dict(form_of(request)) if request.method == "POST" else {},
        now=await console.mesh.status.now_ms(),
    )


async def answer_linked(console: Console, request: Request) -> Response:
    """Record an answer under the name in the link. Closing the question also invalidates the link."""
    try:
        await _submit(console, request, await _linked(console, request), link_of(request).by, "link")
    except PayloadError as error:
        return await show_linked(console, request, str(error), 400)
    except (QuestionClosed, QuestionNotFound):
        return await show_linked(console, request)
    console.forget()
    return await show_linked(console, request, done=DONE["answered"])


async def _linked(console: Console, request: Request) -> Question:
    """Return the linked question. Raises `QuestionClosed` or `QuestionNotFound`."""
    question = await console.mesh.inbox.question(request.path_params["id"])
    if question.asked_ms != link_of(request).asked:
        raise QuestionClosed(
            "this link is no longer valid, because a run with this ID has since asked a different question; ask for "
            "a new link"
        )
    return question


async def _submit(console: Console, request: Request, question: Question, by: str, via: str) -> None:
    """Answer the question with the submitted form. Raises `PayloadError` or `QuestionClosed`."""
    form = dict(form_of(request))
    note = form.get("note", "").strip()
    await console.mesh.inbox.answer(question.id, _answer(question, form), by=by, note=note, via=via)


def _answer(question: Question, form: Mapping[str, str]) -> Any:
    """Convert the submitted form to an answer. Raises `PayloadError`."""
    if question.options or question.schema is None:
        return form.get("answer", "")
    fields = fields_of_schema(question.schema)
    if fields is None:
        return typed(form.get("answer", ""), question.schema)
    return value_of_form(fields, form)
