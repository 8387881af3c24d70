"""Lets an error message improve without breaking the replay of workflows that caught the error.

A workflow can pass ``str(error)`` to a step, and a replay compares the step's arguments. Workflow code therefore always
sees the released text, on agents of every release. All other code, and the error of a failed run, get the current text.

A version mark in the journal would not do: agents of earlier releases could not replay a run that has one.
"""

from __future__ import annotations

import sys
from collections import deque

from streammesh.wire.released_error_texts import RELEASED_PHRASES, RELEASED_TEXTS

#: The released and the current text of the errors that workflows in this process raised most recently.
_recent: deque[tuple[str, str]] = deque(maxlen=64)


def error_message(id: str, template: str, /, **values: object) -> str:
    """Return ``template`` filled with ``values``. In a workflow, return the released text of ``id`` instead."""
    current = template.format(**values)
    if not _in_workflow():
        return current
    if phrases := RELEASED_PHRASES.get(id):
        values = {name: phrases.get(value, value) if type(value) is str else value for name, value in values.items()}
    released = RELEASED_TEXTS[id].format(**values)
    if released != current:
        _recent.append((released, current))
    return released


def current_wording(text: str) -> str:
    """Replace the released texts in a message that leaves a workflow. Never pass the result back to workflow code."""
    # Newest first, because a message can contain the text of an earlier error.
    for released, current in reversed(_recent.copy()):
        text = text.replace(released, current)
    return text


def _in_workflow() -> bool:
    """Like `runtime.protected_tasks.in_workflow`, which is in a higher layer. This does not import asyncio."""
    try:
        return getattr(sys.modules["asyncio"].get_running_loop(), "of_a_run", False)
    except (KeyError, AttributeError, RuntimeError):
        return False
