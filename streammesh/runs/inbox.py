"""Lists, reads and answers the questions that workflows ask with `Run.ask`."""

from __future__ import annotations

import sys
from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from functools import partial
from importlib.util import find_spec
from typing import Any

from streammesh.errors import (
    InvalidName,
    InvalidPayload,
    MeshError,
    PayloadError,
    QuestionClosed,
    QuestionNotFound,
    RunNotFound,
)
from streammesh.runs.archive.file_format import StreamedRun
from streammesh.runs.engine.journal_records import Record, read_record
from streammesh.runs.record import RunRecord
from streammesh.runs.run_store import Journal
from streammesh.runs.run_tree import cases_of, heads_of, with_descendants
from streammesh.serialization import codec
from streammesh.serialization.json_schema import certain_rules, check_value
from streammesh.serialization.value_errors import ValueMismatch
from streammesh.store.lenient_replies import legible, list_of
from streammesh.store.store import Store
from streammesh.text.commands import command_line, commands_for
from streammesh.wire.gateway_calls import UNINHERITED_HEADERS
from streammesh.wire.keys import Keys
from streammesh.wire.names import known_id, new_id
from streammesh.wire.option_checks import header_fields, whole
from streammesh.wire.text_checks import check_text

#: The number of questions that one round trip reads.
PAGE_QUESTIONS = 500


@dataclass(frozen=True, slots=True)
class Question:
    """An open question that a workflow asked with `Run.ask`.

    - ``run``, ``path``: the run's ID and the question's path in its journal.
    - ``text``: the question.
    - ``to``: the label of the intended recipients, or '' for anyone.
    - ``options``: the allowed answers, from ``options=`` or from a schema that enumerates strings.
    - ``schema``: the JSON Schema of the answer, or None. Without options or a schema, any JSON value is accepted.
    - ``problem``: why the workflow rejected the previous answer, or ''. ``rejections`` counts such answers.
    - ``public_problem``: the same for an outsider, without the text of a validator's unexpected error.
    - ``since``, ``deadline``: when the question was asked, and when it times out (None for never).
    - ``name``: the name given to `Run.ask`, or ''.
    - ``data``: the data given to `Run.ask`, as JSON, or None.
    - ``headers``: the run's headers.
    - ``root``: the ID of the top-level run. It differs from ``run`` if a child run or a role asks.
    - ``accepts``: the schema that `check` enforces. For Pydantic types, it adds their coercions to ``schema``.
    """

    run: str
    path: str
    text: str
    to: str
    options: tuple[str, ...]
    schema: Mapping[str, Any] | None
    problem: str
    since: datetime
    deadline: datetime | None
    name: str = ""
    data: Any = field(default=None, hash=False)
    headers: Mapping[str, str] = field(default_factory=dict, hash=False)
    root: str = ""
    rejections: int = 0
    public_problem: str = field(default="", repr=False)
    accepts: Mapping[str, Any] | None = field(default=None, repr=False, compare=False)

    @property
    def id(self) -> str:
        """The ID to pass to `Inbox.answer`: ``<run>/<path>``."""
        return f"{self.run}/{self.path}"

    @property
    def asked_ms(self) -> int:
        """When the question was asked, in ms since the epoch. It distinguishes the questions of runs with one ID."""
        return round(self.since.timestamp() * 1000)

    def check(self, answer: Any) -> None:
        """Validate an answer without sending it. Raises InvalidPayload, which describes the expected answer."""
        if self.options and answer not in self.options:
            raise InvalidPayload(
                f"{answer!r:.80} is not a valid answer to {self.id}; expected one of {', '.join(self.options)}"
            )
        try:
            check_value(answer, (self.schema or {}) if self.accepts is None else self.accepts)
        except ValueMismatch as error:
            raise InvalidPayload(
                f"invalid answer to question {self.id}: {error}; see {command_line('inbox show', self.id)}"
            ) from None


def texts_of(schema: Mapping[str, Any] | None) -> tuple[str, ...]:
    """Return the strings that a schema enumerates, as for a Literal or an Enum, or () for other schemas."""
    listed = (schema or {}).get("enum") or ()
    return tuple(listed) if all(isinstance(value, str) for value in listed) else ()


def typed(text: str, schema: Mapping[str, Any]) -> Any:
    """Parse an answer that a person typed: as a string if the schema expects one, and otherwise as JSON.

    Raises InvalidPayload for a malformed array or object. Other invalid JSON is returned as a string, so that
    `Question.check` can explain what is expected.
    """
    if schema.get("type") == "string" or texts_of(schema) or schema.get("format") == "decimal":
        return text
    try:
        return codec.decode(text, what="value")
    except PayloadError:
        kinds = {"object" if "$ref" in member else str(member.get("type")) for member in schema.get("anyOf", [schema])}
        if "string" not in kinds and kinds & {"array", "object"} and text.lstrip().startswith(("[", "{")):
            raise
        return text


class Inbox:
    """Lists and answers the open questions of a mesh. Use it as ``mesh.inbox``."""

    def __init__(self, store: Store, keys: Keys, journal: Journal) -> None:
        self._store = store
        self._keys = keys
        self._command = partial(command_line, mesh=keys.namespace)
        self._journal = journal

    async def count(self, to: str | None = None, *, header: Mapping[str, str] | None = None) -> int:
        """Return the number of open questions. The filters are those of `questions`."""
        to, wanted, shards = _label(to), header_fields(header), range(self._keys.shards)
        if wanted:
            return len(await self.questions(to, sys.maxsize, header=header))
        if to is not None:
            return sum([len(page) for shard in shards async for page in self._pages(shard, to, {}, PAGE_QUESTIONS)])
        sizes = await self._store.commands([("ZCARD", self._keys.asks(shard)) for shard in shards])
        return sum(size for size in sizes if isinstance(size, int))

    async def questions(
        self, to: str | None = None, limit: int = 100, *, header: Mapping[str, str] | None = None
    ) -> list[Question]:
        """Return up to ``limit`` open questions, oldest first.

        ``to`` selects the questions with that label, and ``header`` those whose run has all of these headers.
        """
        whole(limit, "limit", least=1)
        to, wanted = _label(to), header_fields(header)
        found: list[Question] = []
        for shard in range(self._keys.shards):
            found += await self._questions_in_shard(shard, to, wanted, limit)
        return sorted(found, key=lambda question: question.since)[:limit]

    async def _questions_in_shard(
        self, shard: int, to: str | None, wanted: Mapping[str, str], limit: int
    ) -> list[Question]:
        found: list[Question] = []
        listed: list[Question] = []
        async with aclosing(self._pages(shard, to, wanted, limit)) as pages:
            async for page in pages:
                listed += page
                # A run's record grows with its open questions, so it is not read again for each page of them.
                while len(listed) >= (room := limit - len(found)) or len({q.run for q in listed}) >= PAGE_QUESTIONS:
                    found += await self._with_cases(listed[:room], wanted)
                    del listed[:room]
                    if len(found) == limit:
                        return found
        return found + await self._with_cases(listed, wanted)

    async def _pages(
        self, shard: int, to: str | None, wanted: Mapping[str, str], limit: int
    ) -> AsyncGenerator[list[Question]]:
        """Yield the matching questions of a shard, oldest first, without their headers and roots."""
        after, most = "-1", PAGE_QUESTIONS if wanted else min(limit, PAGE_QUESTIONS)
        while after:
            after, flat = await self._store.view(
                "questions", self._keys.prefix(shard), after, most, *[to] * (to is not None)
            )
            listed = [
                (*member.rpartition(" ")[::2], since) for member, since in zip(flat[::2], flat[1::2], strict=True)
            ]
            for start in range(0, len(listed), PAGE_QUESTIONS):
                part, page = listed[start : start + PAGE_QUESTIONS], []
                reads = [("HMGET", self._keys.run(run), f"open {path}", *wanted) for run, path, _ in part]
                for (run, path, since), reply in zip(
                    part, await self._store.commands(reads, strict=False), strict=True
                ):
                    text, *values = list_of(reply) or [None]
                    if (text or "").startswith("ask ") and values == [*wanted.values()]:
                        # A corrupt question must not hide the others. `question` reports its error.
                        with suppress(MeshError):
                            page.append(parse_question(run, path, text, since))
                yield [question for question in page if to in (None, question.to)]

    async def _with_cases(self, questions: Sequence[Question], wanted: Mapping[str, str]) -> list[Question]:
        """Add the headers and roots from the runs' records. Omit runs that were deleted or replaced meanwhile."""
        heads = await heads_of(self._store, self._keys, (question.run for question in questions))
        cases = await cases_of(self._store, self._keys, [head for head in heads.values() if head.fields])
        return [
            replace(question, headers=_shown(case.headers), root=case.root)
            for question in questions
            if (case := cases.get(question.run))
            and all(case.headers.get(name.removeprefix("header.")) == value for name, value in wanted.items())
        ]

    async def question(self, id: str) -> Question:
        """Return an open question.

        You can pass a run's ID if the run has only one open question, or if it has none and its children and roles
        have only one. Raises QuestionNotFound, or QuestionClosed if the question was answered, timed out or was
        withdrawn.
        """
        question = await self._without_case(id)
        if not (found := await self._with_cases([question], {})):
            raise await self._closed_error(question.run, question.path)
        return found[0]

    async def _without_case(self, id: str) -> Question:
        """Like `question`, without reading the run's whole record, which grows with its open questions."""
        id = check_text(id, "id of the question")
        run, _, path = id.rpartition("/")
        if not run:
            return await self._only_question(id)
        known_id(run, "run id")
        head, since = await self._store.commands(
            [
                ("HMGET", self._keys.run(run), f"open {path}", "answered", f"withheld {path}"),
                ("ZSCORE", self._keys.asks(self._keys.shard_of(run)), f"{run} {path}"),
            ]
        )
        text, answered, withheld = list_of(head) or ("", "", "")
        if not (text or "").startswith("ask "):
            # The field describes the run's last answer: its path, a token, and who answered.
            last, _, by = (answered or "").split(" ", 2) if answered else ("", "", "")
            closed = await self._closed_error(run, path, f"answered {by}" if last == path else "")
            if isinstance(closed, QuestionNotFound):
                # The argument may be the ID of a child run, which also contains a slash.
                with suppress(QuestionNotFound, InvalidName):
                    return await self._only_question(id)
            if (await self._store.command("HGET", self._keys.run(run), f"open {path}") or "").startswith("ask "):
                # The question was asked after the first read.
                return await self._without_case(id)
            raise closed
        if withheld and since is None:
            raise await self._closed_error(run, path)
        return parse_question(run, path, text, since or 0)

    async def _only_question(self, run: str) -> Question:
        """Return the only open question of a run, or else of its descendants. Raises QuestionNotFound."""
        try:
            head = await self._journal.head(known_id(run, "run id"))
        except RunNotFound:
            raise QuestionNotFound(
                f"no question or run has the ID {run!r:.80}; for the open questions, see {self._command('inbox ls')}"
            ) from None
        tree = with_descendants(self._store, self._keys, head, detached=True)
        ids = sorted(_question_ids(head) or [id async for below, _ in tree for id in _question_ids(below)])
        if len(ids) == 1:
            return await self._without_case(ids[0])
        if ids:
            raise QuestionNotFound(
                f"run {run} has {len(ids)} open questions; specify one of these question IDs: {', '.join(ids[:5])}"
            )
        raise QuestionNotFound(f"run {run} has no open question; see {self._command('run explain', run)}")

    async def answer(
        self, id: str | Question, answer: Any, *, by: str = "client", note: str = "", via: str = "code"
    ) -> None:
        """Answer a question and resume its run. The operation is atomic, and the first valid answer wins.

        ``id`` is a question ID, a run ID as for `question`, or a `Question`. Pass a `Question` to avoid answering a
        later question of a new run that reuses the ID. The journal records ``by`` (who answered), ``via`` (the channel)
        and ``note``.

        Raises InvalidPayload if the answer is invalid, QuestionNotFound, or QuestionClosed. If the question was already
        answered, ``QuestionClosed.by`` names who answered it.
        """
        attribution = [check_text(by, "by"), check_text(via, "via"), check_text(note, "note")]
        question = await self._still_open(id)
        body = codec.encode(answer, what="answer")
        with commands_for(self._keys.namespace):
            question.check(codec.decode(body))
        await self._close(question, body, attribution)

    async def decline(self, id: str | Question, *, by: str = "client", note: str = "", via: str = "code") -> None:
        """Close a question without an answer. `Run.ask` raises `Declined` in the workflow.

        The arguments are those of `answer`. Raises QuestionNotFound or QuestionClosed.
        """
        attribution = [check_text(by, "by"), check_text(via, "via"), check_text(note, "note")]
        await self._close(await self._still_open(id), b"", attribution)

    async def _still_open(self, id: str | Question) -> Question:
        question = await self._without_case(id.id if isinstance(id, Question) else id)
        if isinstance(id, Question) and id.since != question.since:
            raise QuestionClosed(
                f"question {id.id} is no longer open, because its run was restarted and has asked a new question with "
                f"the same ID; for the open questions, see {self._command('inbox ls')}"
            )
        return question

    async def _close(self, question: Question, body: bytes, attribution: list[str]) -> None:
        """Send the answer ``body``, or decline the question if it is empty."""
        run, path = question.run, question.path
        reply: str = await self._store.run(
            "run_answer", [self._keys.prefix(self._keys.shard_of(run))], [run, path, body, *attribution, new_id()]
        )
        if reply != "ok":
            raise await self._closed_error(run, path, reply)

    async def _closed_error(self, run: str, path: str, reply: str = "") -> QuestionClosed | QuestionNotFound:
        """Return the error that explains why a question is closed, from the script's reply or from the journal."""
        id = f"{run}/{path}"
        records: list[Record] = []

        async def of_question(stored: StreamedRun) -> list[Record]:
            parsed = (read_record(text) async for text in stored.texts)
            return [record async for record in parsed if path in (record.get("of"), record.get("path"))]

        if reply != "expired":
            with suppress(RunNotFound):
                records = await self._journal.stream(run, of_question)
        outcome: Record = next((record for record in records if record.get("of") == path), Record())
        if reply.startswith("answered") or outcome.get("what") == "done" or outcome.get("state") == "declined":
            by = reply.partition(" ")[2] or outcome.get("by", "")
            if outcome.get("state") == "declined":
                return QuestionClosed(f"{by or 'someone'} has already declined question {id}", by=by)
            hint = f"see the answer: {self._command('run show', run)}"
            return QuestionClosed(f"{by or 'someone'} has already answered question {id}; {hint}", by=by)
        if reply == "expired" or outcome.get("what") == "fired":
            return QuestionClosed(f"question {id} has timed out, and its run continued without an answer")
        if any(record["what"] == "ask" and record["path"] == path for record in records):
            return QuestionClosed(f"run {run} no longer asks {id}; see {self._command('run explain', run)}")
        return QuestionNotFound(
            f"there is no question {id}: it was never asked, or its run has continued as new; see "
            + self._command("inbox ls")
        )


def _label(to: str | None) -> str | None:
    return to if to is None else check_text(to, "to")


def _shown(headers: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in sorted(headers.items()) if name not in UNINHERITED_HEADERS}


def _question_ids(head: RunRecord) -> list[str]:
    paths = (path for path, target in head.open.items() if target.startswith("ask "))
    return [f"{head.id}/{path}" for path in paths if f"withheld {path}" not in head.fields]


def parse_question(run: str, path: str, text: str, since: Any) -> Question:
    """Parse a question from its field in the run's record: ``ask <due> <duration> <JSON>``."""
    with legible(f"question {run}/{path}"):
        _, due, _, body = text.split(" ", 3)
        fields = codec.decode(body)
        problem = fields.get("problem", "")
        has_rules = "accepts" in fields and find_spec("pydantic_core")
        return Question(
            run,
            path,
            fields["question"],
            fields["to"],
            tuple(fields.get("options", ())) or texts_of(fields.get("schema")),
            fields.get("schema"),
            problem,
            _from_ms(since),
            _from_ms(due) if due != "0" else None,
            fields.get("name", ""),
            fields.get("data"),
            # Release 0.7 does not count.
            rejections=fields.get("rejections", int("problem" in fields)),
            public_problem=problem if fields.get("explained") or not problem else "the answer could not be validated",
            accepts=fields["accepts"] if has_rules else certain_rules(fields.get("schema") or {}),
        )


def _from_ms(ms: Any) -> datetime:
    return datetime.fromtimestamp(float(ms) / 1000, UTC)
