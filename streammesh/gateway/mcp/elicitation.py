"""Applies a client's replies to forms to the questions of a call."""

from __future__ import annotations

import secrets
from collections.abc import Mapping
from typing import Any

import mcp_types as types
from pydantic import ValidationError

from streammesh.gateway.callers import Caller
from streammesh.gateway.calls import Calls
from streammesh.gateway.mcp import forms
from streammesh.gateway.mcp.sessions import NOT_SHOWN, McpSession
from streammesh.gateway.problems import InvalidInput, NotAsked
from streammesh.gateway.views import CallView


def declares_forms(declared: types.ClientCapabilities | None) -> bool:
    elicitation = declared.elicitation if declared else None
    # An empty declaration means forms.
    return elicitation is not None and (elicitation.form is not None or elicitation.url is None)


def new_form_id(call: str, key: str) -> str:
    """Return a request ID for `elicitation/create`, from which any replica can tell what the reply answers."""
    return f"{call}/{key}/{secrets.token_hex(4)}"


def question_of(form: str) -> tuple[str, str]:
    """Return the call ID and the question key in a form's ID."""
    call, _, rest = form.partition("/")
    return call, rest.rpartition("/")[0]


async def take_reply(calls: Calls, session: McpSession, form: str, result: Mapping[str, Any] | None) -> None:
    """Apply a reply in an HTTP session, even if the request that sent the form has ended. None is an error reply."""
    call, key = question_of(form)
    view = await calls.view(session.caller, call)
    # Before the question closes, or the waiting request would take it for answered elsewhere.
    await session.set_outcome(form, NOT_SHOWN if result is None else "")
    if result is not None and (problems := await submit_forms(calls, session.caller, view, {key: result})):
        await session.set_outcome(form, problems[key])


async def submit_forms(calls: Calls, caller: Caller, view: CallView, responses: Mapping[str, Any]) -> dict[str, str]:
    """Answer or decline open questions, and return why answers were rejected. Other keys are ignored."""
    problems = {}
    for question in view.questions:
        if question.key not in responses:
            continue
        try:
            response = types.ElicitResult.model_validate(responses[question.key])
            if response.action == "accept":
                answer = forms.answer_of(question, response.content or {})
                await calls.answer(caller, view.id, question.key, answer, via="mcp")
            else:
                await calls.decline(caller, view.id, question.key, via="mcp")
        except ValidationError:
            problems[question.key] = "expected an elicitation result with an action and flat content"
        except InvalidInput as error:
            problems[question.key] = str(error)
        except NotAsked:
            pass  # The question was closed in the meantime.
    return problems
