"""The errors of values and types: one that does not fit its annotation, and one that no JSON can hold."""

from __future__ import annotations


class Misfit(Exception):
    """A value does not fit its annotation; ``place`` is where, such as `lines[3].price`. ``raised`` is the error
    of the user's constructor or validator that has refused it."""

    def __init__(self, text: str, raised: BaseException | None = None) -> None:
        super().__init__(text)
        self.raised = raised
        if raised is not None:
            # The errors behind it often show the value, and its traceback goes into logs.
            BaseException.__setattr__(raised, "__cause__", None)
        self.place = ""

    def within(self, place: str) -> Misfit:
        """The same error, with ``place`` put before its own."""
        self.place = place + self.place
        return self

    def __str__(self) -> str:
        text = str(self.args[0])
        return f"{self.place.removeprefix('.')}: {text}" if self.place else text


class Unbuildable(Exception):
    """An annotation names a type that has no form in JSON."""
