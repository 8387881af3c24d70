"""Derives the rows of the views from an archived run while it is uploaded. The object stays the exact record."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from dataclasses import asdict

from streammesh.errors import PayloadError
from streammesh.runs.archive.file_format import ArchivedHead, parse_head, record_in_line
from streammesh.runs.archive.run_writer import ValuePiece
from streammesh.runs.engine.earlier_calls import repeated_index
from streammesh.runs.engine.earlier_releases import JournalConverter
from streammesh.runs.engine.journal_records import Record, inherited_count, kind_of, read_record
from streammesh.runs.model_steps import model_name
from streammesh.runs.token_usage import UsageCounter
from streammesh.serialization import codec
from streammesh.sql_storage.schema import Row, Rows
from streammesh.store.lenient_replies import whole
from streammesh.text.printable import logger

#: PostgreSQL rejects NUL and lone surrogates, in text and in jsonb.
_UNSTORABLE = re.compile("[\0\ud800-\udfff]")
_ESCAPED_NUL = re.compile(r"(?<!\\)((?:\\\\)*)\\u0000")
_TIME = re.compile(r"\d{4}-\d\d-\d\dT[\d:.]+Z")
_KEPT_BALLOTS = ("answered", "vetoed", "abstained")

_log = logger("streammesh.store")


def as_text(value: object) -> str | None:
    return None if value in (None, "") else _UNSTORABLE.sub("\ufffd", str(value))


def as_json(value: object) -> str | None:
    """Return JSON that jsonb accepts, or None for None and for a value over 1 MiB."""
    text = json.dumps(value, ensure_ascii=False, separators=(",", ":"))
    if value is None or len(text.encode(errors="replace")) > codec.MAX_BYTES:
        return None
    return as_text(_ESCAPED_NUL.sub("\\1\ufffd", text) if "\\u0000" in text else text)


def header_digest(name: str, value: str) -> str:
    return codec.digest(f"{name}={value}".encode(errors="replace"))


def _time(value: object) -> str | None:
    return value if isinstance(value, str) and _TIME.fullmatch(value) else None


class RunRows:
    """The rows of the object ``key``. ``run`` stays empty if its first line is damaged."""

    def __init__(self, key: str) -> None:
        self.run: Row = {}
        self._answers: list[Row] = []
        self._tokens: list[Row] = []
        self._key, self._line, self._damaged = key, bytearray(), False
        self._first: ArchivedHead | None = None
        self._counter, self._converter = UsageCounter(), JournalConverter()
        self._index = self._inherited = 0
        #: The latest time in the journal. Commands have none.
        self._now: str | None = None
        #: By path: the row of each question and vote without an outcome, its command, and its first command's index.
        self._asked: dict[str, tuple[Row, Record, int]] = {}
        self._origins: dict[int, int] = {}
        self._outcomes: set[tuple[int, str | None]] = set()

    def feed(self, piece: bytes) -> None:
        """Read the next piece of the object. The archiver's large values are skipped, so that none is held."""
        if type(piece) is ValuePiece:
            self._line += b"" if self._line.endswith(b"null") else b"null"
            return
        *ends, rest = piece.split(b"\n")
        for end in ends:
            self._line += end
            self._end_line()
        self._line += rest

    def finish(self) -> Rows:
        """Return the rows of the tables that refer to the object."""
        self._end_line()
        unanswered = [row | {"outcome": "unanswered"} for row, _, _ in self._asked.values()]
        pairs = self._first.head.headers.items() if self._first else ()
        headers = [{"pair": header_digest(*pair), "run_start": self.run["started_at"]} for pair in pairs]
        return {"header_rows": headers, "answer_rows": self._answers + unanswered, "token_rows": self._tokens}

    def _end_line(self) -> None:
        line, self._line = self._line.decode(errors="surrogateescape"), bytearray()
        if self._damaged or not line.strip():
            return
        try:
            if self._first is None:
                self._add_head(parse_head(line, self._key, self._key))
            else:
                self._add_record(read_record(record_in_line(line, self._index, self._first.head.id, self._key)))
                self._index += 1
        except (PayloadError, LookupError, TypeError, ValueError, AttributeError) as error:
            # The object is stored all the same, because it may be the only copy.
            self._damaged = True
            _log.warning("%s is damaged, so the views lack some of its rows: %s", self._key, type(error).__name__)

    def _add_head(self, first: ArchivedHead) -> None:
        self._first, head = first, first.head
        fields = {name: text for name, text in head.fields.items() if name != "result"}
        self.run = {
            "first_line": json.dumps({"run": head.id, "life": first.life, "records": first.records, "head": fields}),
            "run_id": as_text(head.id),
            "life": as_text(first.life),
            "workflow": as_text(head.workflow),
            "version": whole(fields.get("version", "1")),
            "parent_id": as_text(fields.get("parent")),
            "headers": as_json(head.headers),
            **{name: whole(fields.get(name)) for name in ("generation", "retries")},
            **{name: as_text(fields.get(name)) for name in ("state", "error")},
            **{name: _time(fields.get(name)) or "1970-01-01T00:00:00.000Z" for name in ("started_at", "finished_at")},
        }

    def _add_record(self, record: Record) -> None:
        self._now = _time(record.get("at")) or self._now
        step = {"step": as_text(record.get("path"))}
        if used := self._counter.add(record):
            self._tokens.append(step | asdict(used) | {"model": as_text(model_name(record)), "used_at": self._now})
        kind = kind_of(record := self._converter.convert(record))
        if kind == "start":
            self._inherited, self.run["input"] = inherited_count([record]), as_json(record.get("input"))
        elif record["what"] == "end":
            self.run["result"] = as_json(record.get("result"))
        elif kind in ("ask", "vote") and "unsent" not in record:
            self._add_request(record)
        elif record.get("of") in self._asked:
            self._add_outcome(record)

    def _add_request(self, command: Record) -> None:
        origin = self._origins[self._index] = self._origins.get(repeated_index(command), self._index)
        name, row = as_text(command.get("name")), {"step": as_text(command["path"]), "asked_at": self._now}
        if kind_of(command) == "vote":
            row |= {"kind": "vote", "asked_to": name}
        else:
            row |= {"kind": "question", "question": name, "asked_to": as_text(command.get("to"))}
        self._asked[command["path"]] = row, command, origin
        if "replaces" in command and (earlier := [old for old in self._answers if old["step"] == command["replaces"]]):
            earlier[-1] |= {"outcome": "rejected", "note": as_text(command.get("problem"))}

    def _add_outcome(self, outcome: Record) -> None:
        row, command, origin = self._asked.pop(outcome["of"])
        # A fork inherits answers, and a retry copies them. Each was given once.
        if self._index >= self._inherited and (origin, self._now) not in self._outcomes:
            row |= {"asked_at": _time(outcome.get("asked")) or row["asked_at"], "answered_at": self._now}
            rows = [*_outcome_rows(row, command.get("roles", []), outcome)]
            if "resumes" in command:
                # The ballots that a retried vote has kept move to that vote.
                kept = [(command["resumes"][0], *_ballot(new)) for new in rows if new["outcome"] in _KEPT_BALLOTS]
                self._answers = [old for old in self._answers if (old["step"], *_ballot(old)) not in kept]
            self._answers += rows
        self._outcomes.add((origin, self._now))


def _ballot(row: Row) -> list[object]:
    return [row.get(name) for name in ("kind", "question", "answered_by", "outcome", "answer", "note")]


def _outcome_rows(row: Row, roles: list[str], outcome: Record) -> Iterator[Row]:
    result, is_skipped = outcome.get("result"), "by" in outcome and "via" not in outcome
    if row["kind"] == "question" or is_skipped or not (isinstance(result, dict) and "outcome" in result):
        state = {"done": "answered", "fired": "timed_out"}.get(kind_of(outcome)) or outcome.get("state", "failed")
        texts = {"answered_by": outcome.get("by"), "via": outcome.get("via"), "note": outcome.get("note")}
        row |= {name: as_text(text) for name, text in texts.items()}
        yield row | {"outcome": "skipped" if is_skipped else state, "answer": as_json(result)}
        return
    panel = result.get("panel", {})
    row["question"] = as_text(panel.get("question"))
    yield row | {"outcome": as_text(result["outcome"]), "answer": as_json(result.get("winner"))}
    choices, vetoes, invalid = (dict(result.get(name, ())) for name in ("choices", "vetoes", "invalid"))
    groups = {"answered": choices, "vetoed": vetoes, "invalid": invalid, "silent": result.get("silent", ())}
    replies = {role: json.loads(text) for role, text in result.get("replies", ())}
    # Before 0.7, a result did not have the options.
    for role in roles if panel else ():
        chosen = [panel["options"][n - 1] for n in ([vetoes[role]] if role in vetoes else choices.get(role, []))]
        yield row | {
            "kind": "ballot",
            "answered_by": as_text(role),
            "outcome": next((name for name, members in groups.items() if role in members), "abstained"),
            "answer": as_json(chosen[0] if len(chosen) == 1 else chosen or None),
            "note": as_text(invalid.get(role) or replies.get(role, {}).get("reason")),
        }
