"""How the coroutine of a workflow has ended, in the words of a commit."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, NamedTuple, cast

from streammesh.errors import NonDeterminism
from streammesh.runs.engine.effects import asked_again
from streammesh.runs.engine.event_loop import RunLoop
from streammesh.runtime.guarded_call import Raised, looked_at
from streammesh.wire.error_text import error_text
from streammesh.wire.text_checks import truncated

__all__ = ["Ending", "ending_of"]

_SWALLOWED = (
    "has ended, and does not go on as new: its code has caught run.continue_as_new(…); call it in the workflow itself, "
    "outside of a bare `except:` and of gather(return_exceptions=True)"
)


class Ending(NamedTuple):
    """'succeeded' with JSON, 'failed' or 'cancelled' with a text, or 'again' with the next input; and the exception
    that the workflow has raised, but for its cancellation."""

    state: str
    value: Any
    error: BaseException | None = None


def ending_of(root: asyncio.Task[Any], write: Callable[[Any], bytes], cancel: dict[str, Any] | None) -> Ending:
    """The end of the finished task ``root``. ``write`` makes JSON of its result; ``cancel`` is the record of the last
    request to cancel that it was given. Raises the NonDeterminism that has ended it."""
    try:
        result, loop = root.result(), cast(RunLoop, root.get_loop())
        if loop.anew_at is not None:
            loop.call_exception_handler({"message": f"{_SWALLOWED}{loop.anew_at}"})
        return Ending("succeeded", write(result))
    except asyncio.CancelledError as cancelled:
        if cancel and root.cancelled():
            # Such as errors of undos that failed.
            notes = getattr(cancelled, "__notes__", ()) if type(cancelled) is asyncio.CancelledError else ()
            return Ending("cancelled", truncated("; ".join([f"cancelled by {cancel['by']}", *map(str, notes)])))
        error = Raised(cancelled).error
        return Ending("failed", error_text(error), error)
    except NonDeterminism:
        raise
    except BaseException as raised:
        error = looked_at(raised)
        again = asked_again(error)
        return Ending("failed", error_text(error), error) if again is None else Ending("again", again.fields, error)
