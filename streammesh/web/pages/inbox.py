"""Questions of runs to people: a list, and the form of each; also for somebody who has nothing but a link to one."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from starlette.requests import Request
from starlette.responses import Response

from streammesh.errors import PayloadError, QuestionClosed, QuestionNotFound
from streammesh.runs.inbox import Question, texts_of, typed
from streammesh.web.console import DONE, Console
from streammesh.web.guard import form_of, link_of, who_asks

__all__ = ["answer", "answer_linked", "listing", "show", "show_linked"]


LIMIT = 100
#: Types of JSON Schema that have a field of their own in a form.
_FIELDS = ("string", "integer", "number", "boolean")


async def listing(console: Console, request: Request) -> Response:
    to = request.query_params.get("to", "").strip()
    questions = await console.read(("questions", to), lambda: console.mesh.inbox.questions(to or None, LIMIT))
    return await console.page(
        request,
        "inbox.html",
        title="Inbox",
        questions=questions,
        to=to,
        limit=LIMIT,
        command=["inbox", "ls", *(["--to", to] if to else [])],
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
        id=id,
        question=question,
        fields=_fields(question.schema) if question else None,
        problem=problem,
        given=dict(form_of(request)) if request.method == "POST" else {},
        status=status,
        command=["inbox", "show", id],
        acting=["inbox", "answer", id, next(iter(question.options or ()), "ANSWER")] if question else (),
        redis=["HGETALL", console.mesh.keys.run(id.rpartition("/")[0])] if "/" in id else (),
    )


async def answer(console: Console, request: Request) -> Response:
    try:
        question = await console.mesh.inbox.question(request.path_params["id"])
        await _give(console, request, question, who_asks(request), "web")
    except (PayloadError, QuestionClosed) as error:
        return await show(console, request, str(error), 409 if isinstance(error, QuestionClosed) else 400)
    return console.done(request, "answered", f"/runs/{question.run}")


async def show_linked(
    console: Console, request: Request, problem: str = "", status: int = 200, *, done: str = ""
) -> Response:
    """The question that a link opens, and nothing else of the mesh; without one, what became of it."""
    question = None
    try:
        question = await _linked(console, request)
    except (QuestionClosed, QuestionNotFound) as error:
        if not done:
            by = getattr(error, "by", "")
            problem = f"{by} has answered it." if by else "It takes no answer any more."
            status = 410
    return console.bare_page(
        request,
        "linked_question.html",
        status,
        question=question,
        fields=_fields(question.schema) if question else None,
        problem=problem,
        done=done,
        given=dict(form_of(request)) if request.method == "POST" else {},
        now=await console.mesh.status.now_ms(),
    )


async def answer_linked(console: Console, request: Request) -> Response:
    """The answer of somebody with a link, in the name that the link says. It closes the question, and so the link."""
    try:
        await _give(console, request, await _linked(console, request), link_of(request).by, "link")
    except PayloadError as error:
        return await show_linked(console, request, str(error), 400)
    except (QuestionClosed, QuestionNotFound):
        return await show_linked(console, request)
    console.forget()
    return await show_linked(console, request, done=DONE["answered"])


async def _linked(console: Console, request: Request) -> Question:
    """The question of a link. Raises QuestionClosed, QuestionNotFound."""
    question = await console.mesh.inbox.question(request.path_params["id"])
    if question.asked_ms != link_of(request).asked:
        raise QuestionClosed("a run of that id has put another question since")
    return question


async def _give(console: Console, request: Request, question: Question, by: str, via: str) -> None:
    """Answer with what the form holds. Raises PayloadError, QuestionClosed."""
    form = dict(form_of(request))
    note = form.get("note", "").strip()
    await console.mesh.inbox.answer(question.id, _answer(question, form), by=by, note=note, via=via)


def _fields(schema: Mapping[str, Any] | None) -> list[dict[str, Any]] | None:
    """The fields of a form for an object of plain values; None where the answer is given as JSON, or as text."""
    properties = (schema or {}).get("properties")
    if not isinstance(properties, Mapping):
        return None
    needed = (schema or {}).get("required", ())
    found = []
    for name, said in properties.items():
        one = _without_null(said) if isinstance(said, Mapping) else {}
        options = texts_of(one)
        kind = "string" if options else "number" if one.get("format") == "decimal" else one.get("type")
        found.append(
            {
                "name": str(name),
                "kind": kind if kind in _FIELDS and ("enum" not in one or options) else "json",
                "options": options,
                "needed": name in needed,
                "default": one.get("default"),
                "about": str(one.get("description", "")),
                "schema": one,
            }
        )
    return found


def _without_null(schema: Mapping[str, Any]) -> Mapping[str, Any]:
    """The schema of a value that may be left out: ``str | None`` is a text."""
    some = [one for one in schema.get("anyOf", ()) if one.get("type") != "null"]
    return {**schema, **some[0]} if len(some) == 1 else schema


def _answer(question: Question, form: Mapping[str, str]) -> Any:
    """The answer that the form holds. Raises PayloadError."""
    if question.options or question.schema is None:
        return form.get("answer", "")
    fields = _fields(question.schema)
    if fields is None:
        return typed(form.get("answer", ""), question.schema)
    value: dict[str, Any] = {}
    for field in fields:
        said = form.get(f"field.{field['name']}", "")
        if field["kind"] == "boolean":
            value[field["name"]] = said == "true"
        elif said != "" or (field["needed"] and field["kind"] == "string"):
            value[field["name"]] = typed(said, field["schema"])
    return value
