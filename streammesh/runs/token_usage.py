"""Counts the model requests and tokens in a journal. Each request counts once, in the run that made it."""

from __future__ import annotations

from dataclasses import asdict, dataclass
from typing import Any

from streammesh.runs.engine.earlier_calls import repeated_index
from streammesh.runs.engine.earlier_releases import JournalConverter
from streammesh.runs.engine.journal_records import Record, inherited_count
from streammesh.runs.model_steps import is_adapter_step, is_model_step, response_of, wrappers_of
from streammesh.serialization.large_reference import LargeValue


@dataclass(frozen=True, slots=True)
class TokenUsage:
    """The number of answered model ``requests``, with their ``input_tokens`` and ``output_tokens``.

    `RunHandle.usage` returns one. You can add two with ``+``. An instance is false if all counts are zero.
    """

    requests: int = 0
    input_tokens: int = 0
    output_tokens: int = 0

    @property
    def total_tokens(self) -> int:
        """The sum of the input and output tokens."""
        return self.input_tokens + self.output_tokens

    def __add__(self, other: TokenUsage) -> TokenUsage:
        return TokenUsage(
            self.requests + other.requests,
            self.input_tokens + other.input_tokens,
            self.output_tokens + other.output_tokens,
        )

    def __bool__(self) -> bool:
        return bool(self.requests or self.total_tokens)


@dataclass(frozen=True, slots=True)
class TeamUsage(TokenUsage):
    """The usage of a run with its children and roles, from ``usage(children=True)``.

    ``missing`` describes each part that could not be counted: a run that has expired, was erased or has not started, a
    role that is not a workflow, or the generations before a `Run.continue_as_new`. A sum keeps the entries.
    """

    missing: tuple[str, ...] = ()

    @property
    def complete(self) -> bool:
        """Whether nothing is ``missing``. Otherwise the counts are lower bounds."""
        return not self.missing

    def __add__(self, other: TokenUsage) -> TeamUsage:
        total = TokenUsage.__add__(self, other)
        missing = other.missing if isinstance(other, TeamUsage) else ()
        return TeamUsage(total.requests, total.input_tokens, total.output_tokens, self.missing + missing)

    __radd__ = __add__


NO_USAGE = TokenUsage()


def usage_of(record: Record) -> TokenUsage:
    """Return what one step has used, including the sub-agents that ran inside it."""
    if not is_adapter_step(record):
        return NO_USAGE
    match record:
        case {"tokens": counts} | {"data": {"tokens": counts}}:
            return _counted(counts)
    usage = sum((_counted(wrapper.get("tokens")) for wrapper in wrappers_of(record)), NO_USAGE)
    if (response := response_of(record)) is not None:
        usage += _counted(response.get("usage"), requests=1)
        # The responses that a fallback model rejected were billed too.
        attempts = response.get("failed_attempts")
        for attempt in attempts if isinstance(attempts, list) else ():
            usage += _counted(isinstance(attempt, dict) and attempt.get("usage"), requests=0)
    return usage


def _counted(counts: Any, **fixed: int) -> TokenUsage:
    given = (counts if isinstance(counts, dict) else {}) | fixed
    numbers = (given.get(name) for name in ("requests", "input_tokens", "output_tokens"))
    return TokenUsage(*(number if type(number) is int and 0 < number < 2**48 else 0 for number in numbers))


def token_field(record: Record) -> Record:
    """Return the field that keeps a step's usage in its record when its large result is stored elsewhere."""
    usage = usage_of(record)
    return {"tokens": asdict(usage)} if usage or is_model_step(record) else {}


def needs_result(record: Record) -> bool:
    """Return whether a step's usage is in a large result that has not been fetched. Only release 0.3 wrote those."""
    return isinstance(record.get("result"), LargeValue) and "tokens" not in record and is_model_step(record)


class UsageCounter:
    """Totals a journal. Pass every record to `add`, in order."""

    def __init__(self) -> None:
        self.total = NO_USAGE
        #: The number of responses that are missing from the total. See `needs_result`.
        self.uncounted = 0
        #: The indexes of the superseded steps whose outcome a later record has copied.
        self.copied: set[int] = set()
        self._index = -1
        self._inherited = 0
        #: The end times of the steps that a retry can copy, by index, and the latest such index by path.
        self._ended: dict[int, str | None] = {}
        self._latest: dict[str, int] = {}
        self._converter = JournalConverter()

    def add(self, record: Record) -> TokenUsage:
        """Return what the record adds to the total."""
        self._index += 1
        record = self._converter.convert(record)
        if record["what"] == "start":
            self._inherited = inherited_count([record])
        elif record["what"] == "retry":
            for path in record["steps"]:
                self._ended.pop(self._latest.get(path, -1), None)
        elif is_adapter_step(record):
            return self._add_step(record)
        return NO_USAGE

    def _add_step(self, record: Record) -> TokenUsage:
        used = NO_USAGE
        if self._index >= self._inherited:
            original = repeated_index(record)
            if original in self._ended and self._ended[original] == record.get("at"):
                self.copied.add(original)
            else:
                self.total += (used := usage_of(record))
                self.uncounted += needs_result(record)
        if record["what"] == "superseded":
            self._ended[self._index], self._latest[record["path"]] = record.get("at"), self._index
        return used

    def __str__(self) -> str:
        """Describe the total. The text is empty for a run without model requests."""
        if self.uncounted:
            return f"at least {usage_text(self.total)}; run show --full also counts responses over 1 MiB"
        requests = self.total.requests
        return f"{usage_text(self.total)} in {requests:,} request{'s' * (requests != 1)}" if self.total else ""


def usage_text(usage: TokenUsage) -> str:
    return f"{usage.total_tokens:,} ({usage.input_tokens:,} input, {usage.output_tokens:,} output)"
