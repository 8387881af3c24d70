"""Confirmation of what cannot be undone: the server asks once more, unless the form says that somebody is sure.

With JavaScript a second click on the button says so; without it this page does.
"""

from __future__ import annotations

from starlette.requests import Request
from starlette.responses import Response

from streammesh.web.console import Console
from streammesh.web.guard import base_of, form_of

#: Kind of page and act -> its name, and what it does.
_ASKED = {
    ("agents", "drain"): (
        "Drain this agent",
        "It finishes the tasks that it has begun, takes no new ones, and its process ends. The others go on.",
    ),
    ("auctions", "cancel"): ("Cancel this auction", "It ends without a winner, or its work is asked to stop."),
    ("bulk", "stop"): ("Stop this bulk act", "Whatever is done stays done, and the rest stays as it is."),
    ("dead", "remove"): ("Remove these dead letters", "They are gone for good, and their tasks stay undone."),
    ("runs", "cancel"): ("Cancel this run", "Its workflow is asked to stop, and may clean up."),
    ("runs", "terminate"): ("Terminate this run", "It ends at once. No more of its code runs, so nothing cleans up."),
    ("tasks", "cancel"): (
        "Cancel this task",
        "A waiting task ends at once, a running one as soon as its agent can stop it.",
    ),
    ("votes", "cancel"): ("Close this vote", "It ends without a decision."),
}


async def confirmation(console: Console, request: Request) -> Response | None:
    """The page that asks before a dangerous act; None for any other act, and for one that somebody is sure of."""
    form = form_of(request)
    said = dict(form)
    kind, _, id = request.scope["path"].removeprefix(base_of(request)).strip("/").partition("/")
    asked = _ASKED.get((kind, said.get("act", "")))
    if asked is None or "sure" in said:
        return None
    title, effect = asked
    letters = [place.split(" ", 3)[-1] for name, place in form if name == "letter"]
    return await console.page(
        request,
        "confirmation.html",
        title=title,
        effect=effect,
        things=letters if kind == "dead" else [id],
        form=[(name, text) for name, text in form if name != "word"],
    )
