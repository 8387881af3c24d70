"""Recommends how to recover a failed run, for errors, the CLI and the console. See `reopen.recovery_advice`.

A recommended command is safe, or the advice says what it repeats.
"""

from __future__ import annotations

from dataclasses import dataclass

from streammesh.errors import RunNotFound
from streammesh.runs.archive.file_format import StreamedRun
from streammesh.runs.bulk_actions import belongs_to_parent
from streammesh.runs.engine.earlier_releases import converted
from streammesh.runs.engine.journal_records import Record, read_record
from streammesh.runs.record import RunRecord
from streammesh.runs.retry.fork_preview import MAX_LISTED, ForkPreview, fork_start, preview_fork
from streammesh.runs.retry.plan import UnsafeRetry
from streammesh.runs.run_store import Journal
from streammesh.text.commands import command_line


@dataclass(slots=True)
class Advice:
    """How to recover the run ``id``. Its string is the error for a rejected retry."""

    id: str
    #: Why a retry is rejected, or ''.
    rejection: str = ""
    #: The run to retry: this one, its failed ancestor, or the one that continues after ``skip``. May be ''.
    retry: str = ""
    #: A fork of this run, or of the descendant that prevents the retry.
    fork: ForkPreview | None = None
    #: The run and path at which to supply a child's result.
    skip: tuple[str, str] | None = None
    #: The parent that awaited this run, and will not get the result of a retry or fork.
    parent: str = ""

    @property
    def commands(self) -> list[str]:
        return [command for _, command in self.paragraphs() if command]

    def paragraphs(self, limit: int | None = MAX_LISTED) -> list[tuple[str, str]]:
        """Return the advice as texts, each with the command that follows it or ''. ``limit`` shortens lists."""
        paragraphs = [(f"{self.rejection}.", "")] if self.rejection else []
        retry, fork = command_line("run retry", self.retry), self.fork
        if self.parent:
            paragraphs.append(
                (f"Its parent {self.parent} will not get a new result, and may have handled the failure.", "")
            )
        if self.retry and not self.skip:
            above = "Its parent has failed too, so recover from the top:"
            paragraphs.append(("After fixing the cause, retry the run:" if self.retry == self.id else above, retry))
        if fork:
            if self.retry and not self.skip:
                paragraphs.append((f"A fork from {fork.path} continues in a new run instead.", ""))
            elif self.rejection:
                paragraphs.append((f"A fork of {fork.id} from {fork.path} continues in a new run.", ""))
            paragraphs += [(sentence, "") for sentence in fork.sentences(limit)]
            paragraphs.append(("To start the fork:", fork.command))
        if self.skip:
            when = "When the fork has succeeded, supply its result" if fork else "Supply the child's result"
            paragraphs.append((f"{when}:", command_line("run skip --result RESULT", *self.skip)))
            paragraphs.append(("Then retry:", retry))
        elif not (fork or self.retry):
            paragraphs.append(("The run has no step to fork from, so start a new run.", ""))
        return paragraphs

    def lines(self, limit: int | None = MAX_LISTED) -> list[str]:
        return [f"{text} {command}".rstrip() for text, command in self.paragraphs(limit)]

    def __str__(self) -> str:
        *others, (text, command) = self.paragraphs()
        # Quotes show where a command ends within the text.
        quoted = [f"{text} `{command}`." if command else text for text, command in others]
        return " ".join([*quoted, text, command]).rstrip()


async def advise(journal: Journal, id: str, unsafe: UnsafeRetry | None) -> Advice:
    """Return the advice for the run ``id``, whose retry is ``unsafe`` or else accepted. Raises RunNotFound."""
    head, records = await read_outline(journal, id)
    advice = Advice(id)
    if unsafe:
        subject = "" if unsafe.id == id else f", because its descendant {unsafe.id} cannot"
        advice.rejection = f"run {id} cannot be retried{subject}: {unsafe.problem}"
    if head.state == "failed" and (root := await failed_root(journal, head)) is not head:
        # The parent may have compensated its own steps, which a fork of the child would then rely on.
        advice.retry = root.id
        return advice
    advice.parent = head.fields["parent"] if belongs_to_parent(head) else ""
    latest = unsafe.path if unsafe and unsafe.id == id else ""
    if unsafe and unsafe.awaited_at:
        advice.retry, advice.skip, latest = id, unsafe.awaited_at, unsafe.path
        try:
            head, records = await read_outline(journal, unsafe.id)
        except RunNotFound:
            return advice
    elif not unsafe and head.state == "failed":
        advice.retry = id
    if start := fork_start(head, records, latest):
        advice.fork = preview_fork(head, records, start)
    return advice


async def failed_root(journal: Journal, run: RunRecord) -> RunRecord:
    """Return the highest failed ancestor that can still be retried, or else ``run`` itself."""
    root, seen = run, {run.id}
    while belongs_to_parent(run) and run.fields["parent"] not in seen:
        try:
            run = await journal.head(run.fields["parent"], archive=False)
        except RunNotFound:
            break
        if run.state not in ("failed", "cancelled"):
            break
        root = run if run.state == "failed" else root
        seen.add(run.id)
    return root


async def read_outline(journal: Journal, id: str) -> tuple[RunRecord, list[Record]]:
    """Return a run's record, and its journal without the results, from Redis or the archive. Raises RunNotFound."""

    async def outline(run: StreamedRun) -> tuple[RunRecord, list[Record]]:
        records = []
        async for text in run.texts:
            records.append(record := read_record(text))
            if "result" in record:
                record["result"] = None
            if record["what"] == "signal":
                record["payload"] = None
        return run.head, converted(records)

    return await journal.stream(id, outline)
