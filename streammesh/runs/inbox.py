"""Questions of runs to people, as people find them: listed, read and answered. `streammesh.runs.ask` puts them."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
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
from streammesh.runs.run_store import Journal
from streammesh.serialization import codec
from streammesh.serialization.json_schema import check_value
from streammesh.serialization.value_errors import ValueMismatch
from streammesh.store.lenient_replies import legible, list_of
from streammesh.store.store import Store
from streammesh.wire.keys import Keys
from streammesh.wire.names import known_id, new_id
from streammesh.wire.option_checks import whole
from streammesh.wire.text_checks import check_text

#: Questions that are read in one round trip.
PAGE = 500


@dataclass(frozen=True, slots=True)
class Question:
    """An open question, which the run ``run`` put at ``path`` in its journal.

    The answer is one of ``options`` (those of the question, or of a schema that lists texts), or fits the JSON Schema
    ``schema``, or is any JSON without both. ``to`` says who is meant ('': anybody). ``problem`` says why the workflow
    could not use the answer before, '' where there was none.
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

    @property
    def id(self) -> str:
        """Its id, by which it is answered."""
        return f"{self.run}/{self.path}"

    @property
    def asked_ms(self) -> int:
        """When it was put, in ms since 1970: a run that is started anew under the same id puts another question."""
        return round(self.since.timestamp() * 1000)

    def check(self, answer: Any) -> None:
        """Check an answer. Raises InvalidPayload, which says what is expected."""
        if self.options and answer not in self.options:
            raise InvalidPayload(f"{answer!r:.80} does not answer {self.id}; expected one of {', '.join(self.options)}")
        try:
            check_value(answer, self.schema or {})
        except ValueMismatch as misfit:
            raise InvalidPayload(
                f"the answer does not fit question {self.id}: {misfit}; see streammesh inbox show {self.id}"
            ) from None


def texts_of(schema: Mapping[str, Any] | None) -> tuple[str, ...]:
    """The texts among which a schema lets one choose, such as those of a Literal or an Enum; () where it is not so."""
    listed = (schema or {}).get("enum") or ()
    return tuple(listed) if all(isinstance(one, str) for one in listed) else ()


def typed(said: str, schema: Mapping[str, Any]) -> Any:
    """An answer as a person has typed it: a text where the schema takes one, else JSON. Words that are no JSON stay a
    text: `Question.check` says what is expected."""
    if schema.get("type") == "string" or texts_of(schema) or schema.get("format") == "decimal":
        return said
    try:
        return codec.decode(said, what="answer")
    except PayloadError:
        return said


class Inbox:
    """The open questions of one mesh."""

    def __init__(self, store: Store, keys: Keys, journal: Journal) -> None:
        self._store = store
        self._keys = keys
        self._journal = journal

    async def count(self) -> int:
        """How many questions are open."""
        sizes = await self._store.commands([("ZCARD", self._keys.asks(shard)) for shard in range(self._keys.shards)])
        return sum(size for size in sizes if isinstance(size, int))

    async def questions(self, to: str | None = None, limit: int = 100) -> list[Question]:
        """Up to ``limit`` open questions, the oldest first; with ``to`` only those that are put to that name."""
        whole(limit, "limit", least=1)
        found: list[Question] = []
        for shard in range(self._keys.shards):
            found += await self._listed(shard, to if to is None else check_text(to, "to"), limit)
        return sorted(found, key=lambda question: question.since)[:limit]

    async def _listed(self, shard: int, to: str | None, limit: int) -> list[Question]:
        found: list[Question] = []
        at = 0
        while len(found) < limit:
            index = ("ZRANGE", self._keys.asks(shard), at, at + PAGE - 1, "WITHSCORES")
            flat, texts = await self._store.each(index, ("HGET", f"{self._keys.prefix(shard)}run:*1", "open *2"))
            places = [str(member).rpartition(" ")[::2] for member in flat[::2]]
            for (run, path), since, (text,) in zip(places, flat[1::2], texts, strict=True):
                # One may have been answered between the two reads.
                if not isinstance(text, str) or not text.startswith("ask "):
                    continue
                # One that cannot be read hides no other; `question` says what is wrong with it.
                with suppress(MeshError):
                    question = _read(run, path, text, since)
                    found += [question] if to in (None, question.to) else []
            at += PAGE
            if len(places) < PAGE:
                break
        return found[:limit]

    async def question(self, id: str) -> Question:
        """The open question of that id; that of its run will do where the run asks only one. Raises QuestionNotFound,
        QuestionClosed (it says who has answered it)."""
        id = check_text(id, "id of the question")
        run, _, path = id.rpartition("/")
        if not run:
            return await self._of_run(id)
        known_id(run, "run id")
        head, since = await self._store.commands(
            [
                ("HMGET", self._keys.run(run), f"open {path}", "answered"),
                ("ZSCORE", self._keys.asks(self._keys.shard_of(run)), f"{run} {path}"),
            ]
        )
        text, answered = list_of(head) or ("", "")
        if not (text or "").startswith("ask "):
            # The last answer that the run got: path, a word, who gave it.
            last, _, by = (answered or "").split(" ", 2) if answered else ("", "", "")
            closed = await self._closed(run, path, f"answered {by}" if last == path else "")
            if isinstance(closed, QuestionNotFound):
                # The ids of children have a slash as well.
                with suppress(QuestionNotFound, InvalidName):
                    return await self._of_run(id)
            if (await self._store.command("HGET", self._keys.run(run), f"open {path}") or "").startswith("ask "):
                # It was put in between.
                return await self.question(id)
            raise closed
        return _read(run, path, text, since or 0)

    async def _of_run(self, run: str) -> Question:
        """The only open question of a run. Raises QuestionNotFound."""
        try:
            head = await self._journal.head(known_id(run, "run id"))
        except RunNotFound:
            raise QuestionNotFound(
                f"{run!r:.80} is no id of a question, such as refund-7/ask.0, nor of a run; see streammesh inbox ls"
            ) from None
        paths = sorted(path for path, what in head.open.items() if what.startswith("ask "))
        if len(paths) == 1:
            return await self.question(f"{run}/{paths[0]}")
        if paths:
            several = ", ".join(f"{run}/{path}" for path in paths[:5])
            raise QuestionNotFound(f"run {run} asks {len(paths)} questions; say which one: {several}")
        raise QuestionNotFound(f"run {run} asks nothing now; see why: streammesh run explain {run}")

    async def answer(
        self, id: str | Question, answer: Any, *, by: str = "client", note: str = "", via: str = "code"
    ) -> None:
        """Answer the question of that id; its run goes on. The journal keeps ``by`` (who), ``via`` (by what way) and
        ``note``. A `Question` in place of its id is answered itself, and no later one of a new run with the same id.

        The first valid answer counts. Atomic. Raises QuestionClosed (it says who was first), QuestionNotFound,
        InvalidPayload where the question expects another answer.
        """
        said = [check_text(by, "by"), check_text(via, "via"), check_text(note, "note")]
        question = await self.question(id.id if isinstance(id, Question) else id)
        if isinstance(id, Question) and id.since != question.since:
            raise QuestionClosed(
                f"{id.id} is another question by now: its run was started anew; see streammesh inbox ls"
            )
        body = codec.encode(answer, what="answer")
        question.check(codec.decode(body))
        run, path = question.run, question.path
        word: str = await self._store.run(
            "run_answer", [self._keys.prefix(self._keys.shard_of(run))], [run, path, body, *said, new_id()]
        )
        if word != "ok":
            raise await self._closed(run, path, word)

    async def _closed(self, run: str, path: str, word: str = "") -> QuestionClosed | QuestionNotFound:
        """Why a question takes no answer: as the script says, or else the journal."""
        id = f"{run}/{path}"
        records = [] if word.startswith(("answered", "expired")) else await self._journal.history(run)
        told = next((one for one in records if one.get("of") == path), {})
        if word.startswith("answered") or told.get("what") == "done":
            by = word.partition(" ")[2] or told.get("by", "")
            return QuestionClosed(
                f"{by or 'somebody'} has answered question {id} already; see the answer: streammesh run show {run}",
                by=by,
            )
        if word == "expired" or told.get("what") == "fired":
            return QuestionClosed(f"the time of question {id} is over, and its run goes on without an answer")
        if any(one["what"] == "ask" and one["path"] == path for one in records):
            return QuestionClosed(f"run {run} no longer asks {id}; see why: streammesh run explain {run}")
        return QuestionNotFound(
            f"there is no question {id}: never put, or its run has gone on as new since; see streammesh inbox ls"
        )


def _read(run: str, path: str, text: str, since: Any) -> Question:
    """A question from the head of its run: ``ask <due> <lasts> <JSON>``."""
    with legible(f"question {run}/{path}"):
        _, due, _, body = text.split(" ", 3)
        said = codec.decode(body)
        return Question(
            run,
            path,
            said["question"],
            said["to"],
            tuple(said.get("options", ())) or texts_of(said.get("schema")),
            said.get("schema"),
            said.get("problem", ""),
            _moment(since),
            _moment(due) if due != "0" else None,
        )


def _moment(ms: Any) -> datetime:
    return datetime.fromtimestamp(float(ms) / 1000, UTC)
