"""Asks for confirmation before an action that cannot be undone, unless the form has the field `sure`.

With JavaScript, a second click on the button adds that field. Without JavaScript, the confirmation page does.
"""

from __future__ import annotations

from starlette.requests import Request
from starlette.responses import Response

from streammesh.web.console import Console
from streammesh.web.guard import base_of, form_of, input_of

#: The title and the effect of each action, by page section and action name.
_PROMPTS = {
    ("agents", "drain"): (
        "Drain this agent",
        "The agent stops claiming work and exits. Running tasks that outlast its grace period are handed back.",
    ),
    ("auctions", "cancel"): ("Cancel this auction", "It ends without a winner, or the winner's task is cancelled."),
    ("bulk", "stop"): ("Stop this bulk action", "Processed items are not reverted. Remaining items are skipped."),
    ("dead", "remove"): ("Delete these dead letters", "They are deleted permanently, and their tasks are not retried."),
    ("inbox", "decline"): ("Decline this question", "The run fails unless its workflow handles a declined question."),
    ("runs", "accept"): ("Accept the changes", "The changed calls keep their recorded results."),
    ("runs", "cancel"): ("Cancel this run", "The workflow is asked to stop, and its cleanup code can run."),
    ("runs", "terminate"): ("Terminate this run", "The run ends immediately, without running its cleanup code."),
    ("run list", "cancel"): ("Cancel these runs", "The workflows are asked to stop, and their cleanup code can run."),
    ("run list", "terminate"): (
        "Terminate these runs",
        "The runs end immediately, without running their cleanup code.",
    ),
    ("tasks", "cancel"): (
        "Cancel this task",
        "A waiting task is cancelled immediately. A running task is cancelled as soon as its agent can stop it.",
    ),
    ("votes", "cancel"): ("Close this vote", "The vote ends without a decision."),
}


async def confirmation(console: Console, request: Request) -> Response | None:
    """Return the confirmation page for an unconfirmed destructive action, or None if the request may proceed."""
    form, fields = input_of(request), dict(form_of(request))
    kind, _, id = request.scope["path"].removeprefix(base_of(request)).strip("/").partition("/")
    kind = "run list" if kind == "runs" and not id else kind
    prompt = _PROMPTS.get((kind, fields.get("act", "")))
    if prompt is None or "sure" in fields:
        return None
    title, effect = prompt
    letters = [value.split(" ", 3)[-1] for name, value in form if name == "letter"]
    return await console.page(
        request,
        "confirmation.html",
        title=title,
        effect=effect,
        ids=[id] if id and kind != "dead" else letters or [value for name, value in form if name == "run"],
        form=form,
    )
