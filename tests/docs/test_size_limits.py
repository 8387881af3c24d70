"""The page of size limits agrees with the code, and lacks none of its limits."""

from __future__ import annotations

import re
from functools import cache
from pathlib import Path

import pytest

from streammesh import errors

ROOT = Path(__file__).parents[2]
PACKAGE = ROOT / "streammesh"
PAGE = (ROOT / "docs" / "reference" / "size-limits.md").read_text(encoding="utf-8")
#: Bounds that reject no input and lose no work, such as the sizes of batches, caches and previews.
INTERNAL = Path(__file__).with_name("internal_bounds.txt")

_ASSIGNMENT = re.compile(r"^(?:local )?(_?[A-Z][\w, ]*?)(?:: [^=\n]+)? = (.+)", re.MULTILINE)
_LIMIT_NAME = re.compile(r"(?:^|_)(?:MAX|MOST|LONGEST|LARGEST|DEEPEST|LIMIT|DEPTH|BYTES|CHARS|LENGTH)(?:_|$)")
_NUMBER = re.compile(r"(?<![\w^])(\d+(?:,\d{3})*)(?:\^(\d+))?( [KMG]iB)?")
_UNITS = {"": 1, " KiB": 2**10, " MiB": 2**20, " GiB": 2**30}

INLINE, VALUE = "serialization/codec.py MAX_BYTES", "serialization/codec.py MAX_VALUE_BYTES"
#: The start of each row -> the source of each number in its limit. A source is a file, then a constant or a pattern
#: that captures the number, and then any arithmetic after "=>".
SOURCES = {
    "Payload, run input": [VALUE],
    "Message, update": [INLINE],
    "Value of `isolation": [INLINE],
    "Nesting of a value": ["serialization/codec.py MAX_DEPTH"],
    "Integer in": [r"serialization/codec.py <= value < (2\*\*\d+)", r"serialization/codec.py -\((2\*\*\d+)\) <= value"],
    "Headers": [r"wire/option_checks.py len\(sent\) > (\d+) => / 2", r"wire/option_checks.py or size > (\d+)"],
    "`by`": ["wire/text_checks.py LONGEST_TEXT"],
    "Delay": ["wire/option_checks.py LONGEST_SPAN"],
    "Name of a capability": [r"wire/names.py \n_NAME = .*\{0,(\d+)\} => + 1"],
    "Name of an agent": [r"wire/names.py len\(name\) <= (\d+)"],
    "Name of a section": [r"runs/engine/sections.py \{0,(\d+)\} => + 1"],
    "ID |": [r"wire/names.py \n_ID = .*\{1,(\d+)\}"],
    "Run ID": ["wire/names.py LONGEST_RUN"],
    "Auction ID": ["auctions/bid.py LONGEST_ID"],
    "ID of a vote": ["wire/roles.py MAX_VOTE_ID_CHARS"],
    "Limit, unique": [r"wire/limit_options.py _KEY = .*\{1,(\d+)\}"],
    "Workflow `version`": ["wire/names.py MAX_VERSION"],
    "Distinct": ["inspection/doctor/names_check.py MAX_NAMES"],
    "Shards": ["client/services.py MAX_SHARDS"],
    "Entry of a raw": [INLINE, "lua/lib/streams.lua BUDGET", "lua/lib/streams.lua WIDEST => / 2"],
    "Chunk |": ["serialization/codec.py CHUNK_BYTES"],
    "Batches of chunks": [r"lua/lib/chunks.lua 'MAXLEN', '~', (\d+)"],
    "Unsent chunks": ["agent/tasks/chunk_writer.py MAX_OVERFLOW_BYTES"],
    "Chunks that a worker": ["handlers/yielded_parts.py PARTS"],
    "Progress": [r'tasks/queue.py what="progress", limit=(.+)\)'],
    "`data` of a `Reject`": ["runtime/task_control_exceptions.py MAX_DATA_BYTES"],
    "Debounced": ["lua/lib/deduplication.lua MAX_PAYLOAD_BYTES", "lua/lib/deduplication.lua MAX_JOINED_IDS_BYTES"],
    "Batch options": ["handlers/batch.py MAX_BATCH_SIZE", r'handlers/batch.py at_once", least=1, most=(\d+)'],
    "Payloads of an isolated": ["agent/tasks/runners.py MAX_BATCH_BYTES"],
    "A capability's `metadata`": ["handlers/handler.py MAX_METADATA_CHARS"],
    "Concurrency and rate": ["limits/limit.py MAX_LIMITS"],
    "Published schema": ["registry/interfaces.py MAX_SCHEMA_BYTES"],
    "Published description": ["registry/interfaces.py MAX_DESCRIPTION_CHARS"],
    "Stored error": ["wire/text_checks.py LONGEST_ERROR", "wire/error_text.py _MAX_TRACEBACK_CHARS"],
    "Attributes of an exception": ["isolation/carried_errors.py MAX_ATTRIBUTE_BYTES"],
    "Steps and other commands per journal,": ["runs/engine/journal_records.py WARN_COMMANDS"],
    "Steps and other commands per journal |": ["runs/engine/journal_records.py MAX_COMMANDS"],
    "Journal that accepts": ["runs/run_store.py MAX_RECORDS_FOR_SIGNALS", r"lua/run_deliver.lua or bytes > (\d+)"],
    "Bytes of `start": ["runs/run_store.py MAX_SIGNAL_BYTES"],
    "Number of `start": ["runs/run_store.py MAX_RECORDS_FOR_SIGNALS"],
    "Chunks and update replies": ["agent/runs/run_committer.py MAX_COMMIT_BYTES"],
    "Turns of": ["runs/engine/cpython/event_loop.py MAX_TURNS"],
    "Question with": ["runs/ask.py MAX_QUESTION_BYTES"],
    "`data` of a question": ["runs/ask.py MAX_DATA_BYTES"],
    "One `run.redis`": [f"runs/user_redis_writes.py MAX_{name}" for name in ("WRITES", "BYTES", "ARGUMENTS")],
    "`error_data`": ["agent/runs/local_steps.py MAX_ERROR_DATA_BYTES"],
    "Active runs": ["agent/assembly.py MAX_ACTIVE_RUNS"],
    "Concurrent plain": ["agent/runs/local_steps.py THREADS"],
    "Cron": ["scheduling/recurrence.py MAX_CRON_CHARS"],
    "Occurrences": ["scheduling/schedules.py MAX_CATCH_UP"],
    "Messages in a topic": ["messaging/topics.py TOPIC_LENGTH"],
    "Unacknowledged": ["messaging/topics.py MAX_DELIVERIES"],
    "`prefetch`": [r"messaging/topics.py <= prefetch <= (\d+)"],
    "Retained broadcasts": ["messaging/messages.py BROADCAST_LENGTH"],
    "Vote |": [f"voting/motion.py MAX_{name}" for name in ("OPTIONS", "VOTERS", "WEIGHT")],
    "Ballot": ["voting/ballot.py MAX_REPLY_BYTES"],
    "Gossip": ["gossip/state.py MAX_FRAME_BYTES"],
    "Chain of calls": ["wire/runaway_limits.py _DEFAULT_HOPS"],
    "Further messages": ["wire/runaway_limits.py _DEFAULT_MESSAGES"],
    "Messages caused": ["wire/runaway_limits.py _DEFAULT_FAN_OUT"],
    "Tasks that handlers": [r"wire/runaway_limits.py tasks: int = (\w+)"],
    "Topic messages": [r"wire/runaway_limits.py tasks: int = (\w+)"],
    "Messages waiting": [r"wire/runaway_limits.py mail: int = (\w+)"],
    "Request body": [INLINE, VALUE],
    "Open calls": [r"gateway/application.py max_calls: int = (\d+)"],
    "Streams per": [r"gateway/application.py max_streams: int = (\d+)"],
    "`limit` of": ["gateway/openapi.py MAX_PAGE"],
    "Name of a caller": [r"gateway/callers.py \n_NAME = .*\{1,(\d+)\}"],
    "Nesting of an A2A": ["gateway/a2a/messages.py _MAX_DEPTH"],
    "`messageId`": [r"gateway/a2a/messages.py message_id\) > (\d+)"],
    "Message in an A2A": ["gateway/a2a/messages.py _HISTORY_MESSAGE_BYTES"],
    "Push": [
        "gateway/push.py MAX_CONFIGS",
        r"gateway/push_guard.py len\(url\) <= (\d+)",
        r"gateway/push.py \[ -~\]\{0,(\d+)\}",
    ],
    "Rounds": ["gateway/outbound/workflows.py MAX_ROUNDS"],
    "Form in": ["web/guard.py MAX_FORM_BYTES"],
    "Items of one bulk": ["web/pages/bulk_acts.py MAX_ITEMS"],
    "Runs of one retry": ["web/pages/failed_runs.py MAX_RETRIED"],
    "Capabilities in": ["inspection/overview.py PAGE"],
    "Capabilities, or": ["inspection/metrics/runnable_work.py MAX_TYPES"],
    "Trace": ["inspection/trace.py MAX_DEPTH", "inspection/trace.py MAX_NODES"],
}


@cache
def code_of(file: str) -> str:
    return (PACKAGE / file).read_text(encoding="utf-8")


def constants_in(code: str) -> dict[str, str]:
    """Map the constants of a Python or Lua file to expressions. Importing would need every extra."""
    return {
        name: f"({values},)[{at}]"
        for names, values in _ASSIGNMENT.findall(code)
        for at, name in enumerate(names.split(", "))
    }


def value_of(source: str) -> float:
    place, _, arithmetic = source.partition(" => ")
    file, _, what = place.partition(" ")
    code = code_of(file)
    expression = constants_in(code)[what] if what.isidentifier() else re.findall(what, code)[0]
    return eval(f"({expression}) {arithmetic}", {"_Default": int})  # noqa: S307 (the package's own code)


def rows_of(page: str) -> list[str]:
    return [line[2:] for line in page.splitlines() if line.startswith("| ") and not line.startswith("| Input |")]


def wrong_rows(page: str) -> list[str]:
    wrong = []
    for row in rows_of(page):
        found = _NUMBER.findall(row.split(" | ")[1])
        shown = [int(base.replace(",", "")) ** int(power or 1) * _UNITS[unit] for base, power, unit in found]
        if [shown] != [[*map(value_of, sources)] for start, sources in SOURCES.items() if row.startswith(start)]:
            wrong.append(row)
    return wrong


def unlisted_limits(file: str, code: str) -> list[str]:
    """Return the constants that are named like a limit, but are neither on the page nor internal. Times are exempt."""
    known = {source for sources in SOURCES.values() for source in sources}
    known |= {f"{file} {name}" for name in internal_bounds().get(file, ())}
    names = [name for name in constants_in(code) if _LIMIT_NAME.search(name) and not name.endswith(("_S", "_MS"))]
    return [f"{file} {name}" for name in names if f"{file} {name}" not in known]


@cache
def internal_bounds() -> dict[str, list[str]]:
    return {file: names for file, *names in map(str.split, INTERNAL.read_text(encoding="utf-8").splitlines())}


def test_each_number_on_the_page_equals_its_source() -> None:
    assert wrong_rows(PAGE) == []


def test_each_source_has_a_row() -> None:
    assert [start for start in SOURCES if sum(row.startswith(start) for row in rows_of(PAGE)) != 1] == []


def test_each_limit_constant_is_on_the_page_or_internal() -> None:
    files = sorted(
        path.relative_to(PACKAGE).as_posix() for kind in ("py", "lua") for path in PACKAGE.rglob(f"*.{kind}")
    )
    missing = [limit for file in files for limit in unlisted_limits(file, code_of(file))]
    assert missing == [], f"add these to the page and to SOURCES, or to {INTERNAL.name} if they reject no input"


def test_the_errors_on_the_page_exist() -> None:
    named = {name for row in rows_of(PAGE) for name in re.findall(r"`([A-Z]\w+)`", row.split(" | ")[2])}
    assert named
    assert [name for name in named if not hasattr(errors, name)] == []


@pytest.mark.parametrize("change", [("| 20,000 |", "| 20,001 |"), ("| 2 GiB |", "| 2 MiB |"), ("| Shards", "| Nodes")])
def test_a_wrong_row_is_noticed(change: tuple[str, str]) -> None:
    assert len(wrong_rows(PAGE.replace(*change))) == 1


@pytest.mark.parametrize(
    "code", ["MAX_TAGS = 8", "PAUSE_S, MAX_TAGS = 1, 8", "MAX_TAGS: int = 8", "local MAX_TAGS = 8"]
)
def test_a_new_limit_is_noticed(code: str) -> None:
    assert unlisted_limits("wire/names.py", code) == ["wire/names.py MAX_TAGS"]
