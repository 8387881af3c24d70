"""`inbox`: the questions that runs put to people: list them, read one, answer it, or let others do so by a link."""

from __future__ import annotations

import getpass
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

import click

from streammesh.cli.commands.web import token_in
from streammesh.cli.exit_codes import Ended
from streammesh.cli.list_options import limit_option
from streammesh.cli.output import Output
from streammesh.cli.param_types import DURATION, json_of, payload_of
from streammesh.cli.session import Noun, command
from streammesh.wire.printable import clean
from streammesh.wire.times import iso

if TYPE_CHECKING:
    from collections.abc import Sequence

    from streammesh.client.mesh import Mesh
    from streammesh.runs.inbox import Question


@click.group("inbox", cls=Noun)
def inbox_command() -> None:
    """Questions of runs to people: find them, and answer them."""


def _json(question: Question) -> dict[str, Any]:
    return {
        "id": question.id,
        "question": question.text,
        "to": question.to,
        "options": list(question.options) or None,
        "schema": question.schema,
        "problem": question.problem or None,
        "run": question.run,
        "path": question.path,
        "since": question.since.isoformat(),
        "deadline": question.deadline and question.deadline.isoformat(),
    }


@command(inbox_command, looks=True, name="ls")
@click.option("--to", metavar="WHO", help="Only questions that are put to this person or team.")
@limit_option(100, 1_000_000, "At most so many, the oldest.")
async def ls(mesh: Mesh, out: Output, to: str | None, limit: int) -> None:
    """List open questions, oldest first."""
    questions = await mesh.inbox.questions(to, limit)
    if not out.listed(questions, _json, lambda one: one.id):
        now = await mesh.status.now_ms()
        rows = [
            (
                one.id,
                one.to or "-",
                out.moment(one.since.isoformat(), now),
                out.moment(one.deadline.isoformat(), now) if one.deadline else "-",
                one.text.strip().partition("\n")[0],
            )
            for one in questions
        ]
        empty = "no open questions" + (f" to {to}" if to else "")
        out.table(("ID", "TO", "SINCE", "DEADLINE", "QUESTION"), rows, empty=empty)
    if len(questions) == limit:
        out.note(f"the oldest {limit}; --limit shows more")


@command(inbox_command, looks=True)
@click.argument("id", metavar="RUN[/PATH]")
async def show(mesh: Mesh, out: Output, id: str) -> None:
    """One open question, and the answers that it takes."""
    question = await mesh.inbox.question(id)
    if out.json:
        out.object(_json(question))
        return
    now = await mesh.status.now_ms()
    out.pairs(
        [
            ("id", question.id),
            ("question", question.text),
            ("to", question.to),
            ("options", ", ".join(question.options)),
            ("schema", out.value(question.schema) if question.schema else None),
            ("problem", question.problem and f"the last answer could not be used: {question.problem}"),
            ("since", out.moment(question.since.isoformat(), now)),
            ("deadline", out.moment(question.deadline.isoformat(), now) if question.deadline else None),
        ]
    )
    out.note(f"answer it: streammesh inbox answer {question.id} {_example(question)}")


def _example(question: Question) -> str:
    """The form of an answer, for people, in one line: its words are those of whoever wrote the workflow."""
    from streammesh.runs.inbox import texts_of

    if question.options:
        return clean("|".join(question.options))
    fields = (question.schema or {}).get("properties", {})
    kinds = {name: "string" if texts_of(one) else one.get("type") for name, one in fields.items()}
    shown = " ".join(f"{name}=…" if kind == "string" else f"{name}:=…" for name, kind in kinds.items())
    return clean(shown) or "ANSWER"


@command(
    inbox_command,
    epilog="An answer is one of the options, a text, or the fields of an object. Example: streammesh inbox answer "
    "refund-7/ask.0 refund --note 'damaged in transit'",
)
@click.argument("id", metavar="RUN[/PATH]")
@click.argument("answer", nargs=-1, metavar="[ANSWER | name=text | name:=json]...")
@click.option("-p", "--payload", metavar="JSON|@FILE|-", help="The answer as JSON.")
@click.option("--by", metavar="WHO", help="Who answers (default: your login name); it stands in the journal.")
@click.option("--note", default="", metavar="TEXT", help="Why; it stands in the journal.")
async def answer(
    mesh: Mesh, out: Output, id: str, answer: tuple[str, ...], payload: str | None, by: str | None, note: str
) -> None:
    """Answer a question; its run goes on. The first answer counts."""
    question = await mesh.inbox.question(id)
    by = by or _login()
    await mesh.inbox.answer(question.id, _answer(question, answer, payload), by=by, note=note, via="cli")
    out.object({"id": question.id, "by": by}) if out.json else out.line(question.id)


@command(
    inbox_command,
    looks=True,
    epilog="It opens this one question in the console, without a login, and takes one answer. Nothing of it is stored: "
    "another token for the console ends all links.",
)
@click.argument("id", metavar="RUN[/PATH]")
@click.option("--for", "lasts", type=DURATION, default="48h", show_default=True, help="How long the link opens it.")
@click.option(
    "--token-file",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    required=True,
    help="The token of the console: the file that `streammesh web` has, too.",
)
@click.option(
    "--console",
    default="http://127.0.0.1:8080",
    show_default=True,
    metavar="URL",
    help="Where that person reaches the console.",
)
@click.option("--by", metavar="WHO", help="Who answers by it (default: whom the question is put to); for the journal.")
async def link(mesh: Mesh, out: Output, id: str, lasts: float, token_file: Path, console: str, by: str | None) -> None:
    """Print a link by which somebody answers one question, and can do nothing else."""
    try:
        from streammesh.web.access import Access, QuestionLink
    except ModuleNotFoundError as error:
        raise Ended(f"links need {error.name}: pip install '/path/to/streammesh[web]'", 2) from None
    if not console.startswith(("http://", "https://")):
        raise click.UsageError(f"--console {console!r} is no URL; expected for example https://mesh.example.com")
    question = await mesh.inbox.question(id)
    until = int(time.time() + lasts)
    opened = QuestionLink(until, question.asked_ms, by or question.to or "somebody with a link")
    key = Access(token_in(token_file)).question_key(question.id, opened)
    said = f"{console.rstrip('/')}/answer/{quote(question.id, safe='/~:')}?key={key}"
    out.object({"id": question.id, "link": said, "until": iso(until * 1000)}) if out.json else out.line(said)


def _login() -> str:
    try:
        return getpass.getuser()
    except (KeyError, OSError):
        # As in a container whose user has no entry.
        raise click.UsageError("your login name is unknown here; say who answers: --by WHO") from None


def _answer(question: Question, words: Sequence[str], payload: str | None) -> Any:
    """The answer as the question expects it. Raises UsageError."""
    from streammesh.runs.inbox import typed

    if payload is not None and not words:
        return json_of(payload, "answer")
    schema = question.schema or {}
    if "properties" in schema:
        return payload_of(payload, words)
    if len(words) != 1 or payload is not None:
        raise click.UsageError(f"expected one answer: streammesh inbox answer {question.id} {_example(question)}")
    # Any text answers a free question.
    return typed(words[0], schema) if schema else words[0]
