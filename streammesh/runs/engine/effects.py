"""The effects that an execution of a run asks its caller to carry out."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextvars import Context, copy_context
from dataclasses import dataclass, field
from typing import Any

from streammesh.serialization.codec import CHUNK_BYTES
from streammesh.serialization.value_builders import Shape
from streammesh.wire.error_text import leaves_of

__all__ = [
    "ContinueAsNew",
    "Effect",
    "StepStart",
    "add",
    "asked_again",
]


#: The most words of an effect that gives out chunks.
_WORDS = 100
_TEXTS = (str, bytes)


@dataclass(slots=True)
class Effect:
    """An effect of a commit: a verb of `run_commit`, the path of the command, the verb's arguments."""

    verb: str
    path: str
    args: tuple[Any, ...] = ()

    @property
    def size(self) -> int:
        """Its approximate size in bytes."""
        size = 100
        for word in self.args:
            if isinstance(word, _TEXTS):
                size += len(word)
        return size


def add(effects: list[Effect], effect: Effect) -> None:
    """Append an effect. Chunks that follow each other become one entry of their stream: a workflow may give out
    thousands without waiting in between, and the server does nothing else meanwhile. A status takes the place of
    the one before."""
    if effect.verb == "status":
        former = next((at for at in reversed(range(len(effects))) if effects[at].verb == "status"), None)
        if former is not None:
            del effects[former]
    last = effects[-1] if effect.verb == "emit" and effects else None
    if last and last.verb == "emit" and len(last.args) < _WORDS and last.size + effect.size <= CHUNK_BYTES:
        _, first, *chunks = last.args
        if first + len(chunks) == effect.args[1]:
            effects[-1] = Effect("emit", last.path, (*last.args, effect.args[-1]))
            return
    effects.append(effect)


@dataclass(slots=True)
class StepStart:
    """A local step that is to run now."""

    path: str
    name: str
    function: Callable[..., Any]
    args: tuple[Any, ...]
    kwargs: dict[str, Any]
    #: The ids of the objects among these that each attempt gets themselves, not copies.
    kept: frozenset[int]
    after: int
    retries: int
    once: bool
    #: Goes into its record: the arguments, as far as they can be compared.
    given: dict[str, Any] = field(default_factory=dict)
    shape: Shape | None = None
    #: The context variables as the workflow has set them.
    context: Context = field(default_factory=copy_context)

    def enter(self) -> None:
        """Set them here, except those of streammesh itself."""
        for variable, value in self.context.items():
            if not variable.name.startswith("streammesh_"):
                variable.set(value)

    def record(self, result: Any, error: str | None, at: str, about: Mapping[str, Any]) -> dict[str, Any]:
        """The record of its outcome, at the time ``at`` where that is known; ``about`` tells more of an error."""
        record: dict[str, Any] = {"what": "step", "path": self.path, "name": self.name, **self.given}
        if error is not None:
            record |= {"error": error, **about}
        else:
            record["result"] = result
        record["after"] = self.after
        if at:
            record["at"] = at
        return record


class ContinueAsNew(BaseException):
    """Ends this execution: the run goes on with a new input and an empty journal."""

    def __init__(self, fields: dict[str, Any]) -> None:
        super().__init__("only the workflow itself can continue as new: let it wait for what this sets")
        self.fields = fields


def asked_again(error: BaseException | None) -> ContinueAsNew | None:
    """The request to continue as new: raised as it is, or by tasks of a TaskGroup, which wraps it. None where something
    failed as well."""
    wishes = [*leaves_of(error)] if isinstance(error, BaseExceptionGroup) else [error]
    first = wishes[0]
    return first if isinstance(first, ContinueAsNew) and all(isinstance(one, ContinueAsNew) for one in wishes) else None
