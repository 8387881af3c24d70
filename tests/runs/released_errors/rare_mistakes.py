"""Calls that raise the errors of the workflow `caught-rare`. Its journal is recorded, so do not change them."""

from collections.abc import Callable, Iterator
from datetime import timedelta
from enum import Enum
from typing import Any

from streammesh import Run


class Color(Enum):
    RED = "red"
    BLUE = "blue"


class Nanoseconds(timedelta):
    """Like a pandas Timedelta with nanoseconds, this differs from every standard timedelta."""

    def __ne__(self, other: object) -> bool:
        return True


class Pending:
    def __await__(self) -> Iterator[None]:
        yield


def fetch(retries: int) -> None: ...


def wrong_key() -> dict[Color, int]:
    return {"green": 1}  # type: ignore[dict-item]


def wrong_duration() -> timedelta:
    return "soon"  # type: ignore[return-value]


def rare_mistakes(run: Run) -> list[Callable[[], Any]]:
    """Return calls that each raise an error."""
    return [
        lambda: run.step(fetch, retries=1),
        lambda: run.update("largest")(max),
        lambda: run.call("double", number=Nanoseconds(1)),
        lambda: run.call("double", number=Pending()),
        lambda: run.step(wrong_key),
        lambda: run.step(wrong_duration),
    ]
