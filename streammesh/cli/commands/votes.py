"""The `vote` commands, which open, inspect, recount and cancel votes."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import click

from streammesh.cli.exit_codes import Ended
from streammesh.cli.list_options import limit_option
from streammesh.cli.output import Output
from streammesh.cli.param_types import DURATION, json_of
from streammesh.cli.session import Noun, command
from streammesh.errors import PayloadError, VoteError
from streammesh.registry.agent_info import queues_of
from streammesh.serialization import codec
from streammesh.text.commands import command_line
from streammesh.wire.roles import role_capability

if TYPE_CHECKING:
    from streammesh.client.mesh import Mesh
    from streammesh.voting.decision import Decision
    from streammesh.voting.record import VoteRecord


METHODS = ("plurality", "majority", "weighted", "supermajority", "unanimity", "approval", "ranked")


@click.group("vote", cls=Noun)
def vote_command() -> None:
    """Open, inspect and recount votes among agents.

    A vote has a fixed electorate, a quorum and a deadline. Any agent can close it, and it has exactly one decision.
    """


@command(
    vote_command,
    name="open",
    unsafe=False,
    epilog="Example: streammesh vote open 'Which summary?' first second --topic taste --role critic --role editor",
)
@click.argument("question")
@click.argument("options", metavar="OPTION...", nargs=-1, required=True)
@click.option("--topic", default="default", show_default=True, metavar="TOPIC", help="Ask the voters on this topic.")
@click.option(
    "--role",
    "roles",
    multiple=True,
    metavar="NAME[=WEIGHT]",
    help="Ask this role (agent name) once, as a task. Repeatable.",
)
@click.option("--voter", "voters", multiple=True, metavar="AGENT[=WEIGHT]", help="Ask this agent. Repeatable.")
@click.option("--capability", metavar="NAME", help="Ask all agents that offer this capability.")
@click.option(
    "--method", type=click.Choice(METHODS), default="majority", show_default=True, help="How ballots are counted."
)
@click.option("--threshold", type=float, metavar="SHARE", help="Share that a supermajority needs (default: 2/3).")
@click.option(
    "--basis",
    type=click.Choice(["cast", "electorate"]),
    default="cast",
    show_default=True,
    help="Compute shares of the ballots cast or of the whole electorate.",
)
@click.option("--quorum", type=int, metavar="N", help="Minimum number of voters (default: more than half).")
@click.option(
    "--deadline", type=DURATION, metavar="DURATION", help="Time limit (default: none with --role, otherwise 30s)."
)
@click.option(
    "--tie",
    default="no_decision",
    metavar="POLICY",
    help="Tie-break policy: no_decision, priority, hash, runoff, status_quo:OPTION or chair:AGENT.",
)
@click.option("--veto", is_flag=True, help="Allow voters to veto an option.")
@click.option(
    "--veto-by", multiple=True, metavar="ROLE=OPTION", help="This option wins if this role chooses it. Repeatable."
)
@click.option(
    "--change",
    type=click.Choice(["first", "last"]),
    default="first",
    help="Which ballot counts if a voter casts several (default: first).",
)
@click.option(
    "--missing",
    type=click.Choice(["block", "ignore"]),
    help="With --role: whether a failed or silent role blocks a winner that it could have changed (default: block, "
    "unless --quorum is set).",
)
@click.option("--hear-all", is_flag=True, help="Wait for every voter, even if the outcome is certain.")
@click.option("-p", "--payload", metavar="JSON|@FILE|-", help="JSON data for the voters to evaluate.")
@click.option("--id", metavar="ID", help="Vote ID. Opening the same vote twice creates only one vote.")
@click.option("--no-wait", is_flag=True, help="Print the vote ID without waiting for the decision.")
async def open_(
    mesh: Mesh,
    out: Output,
    question: str,
    options: tuple[str, ...],
    topic: str,
    roles: tuple[str, ...],
    voters: tuple[str, ...],
    capability: str | None,
    veto_by: tuple[str, ...],
    payload: str | None,
    id: str | None,
    no_wait: bool,
    **rules: Any,
) -> int:
    """Open a vote and print the decision. Exit with 1 if there is none."""
    from streammesh.voting.motion import Motion
    from streammesh.voting.roles import role_weights

    if voters and capability:
        raise click.UsageError("--voter cannot be combined with --capability")
    if roles and (voters or capability):
        raise click.UsageError("--role cannot be combined with --voter or --capability, which ask single processes")
    if veto_by:
        if rules["veto"]:
            raise click.UsageError("--veto-by cannot be combined with --veto, which gives every voter a veto")
        rules["veto"] = _vetoes(veto_by)
    if rules["deadline"] is None:
        del rules["deadline"]
    value = json_of(payload, "payload") if payload is not None else None
    motion = Motion.make(question, options, topic=topic, payload=value, **rules)
    if chosen := _weights(roles, "--role"):
        electorate, id = role_weights(chosen), await mesh.votes.open_for_roles(motion, chosen, id=id)
        offered = {name for agent in await mesh.agents() for name in queues_of(agent)}
        if absent := [role for role in electorate if role_capability(role, "votes", topic) not in offered]:
            out.note(f"vote {id}: no live agent votes on {topic} as {', '.join(absent)}; the ballots wait for one")
    else:
        chosen = _weights(voters, "--voter")
        electorate = await mesh.votes.electorate(chosen or capability, topic=topic)
        id = await mesh.votes.open(motion, electorate, id=id, weighted=isinstance(chosen, dict))
    if no_wait:
        out.report({"id": id, "voters": electorate}, id)
        return 0
    return _report_decision(out, await mesh.votes.decision(id))


def _weights(voters: Sequence[str], option: str) -> list[str] | dict[str, int] | None:
    """Parse AGENT or AGENT=WEIGHT arguments. If any voter has a weight, the others get the weight 1."""
    if not any("=" in voter for voter in voters):
        return list(voters) or None
    weights: dict[str, int] = {}
    for voter in voters:
        name, _, weight = voter.partition("=")
        if weight and not weight.isdigit():
            raise click.UsageError(
                f"invalid {option} {voter!r}: the weight must be a non-negative integer, as in {name}=2"
            )
        if name in weights:
            raise click.UsageError(f"{option} {name!r} is given twice; list each voter once")
        weights[name] = int(weight or 1)
    return weights


def _vetoes(arguments: Sequence[str]) -> dict[str, str]:
    """Parse ROLE=OPTION arguments."""
    vetoes: dict[str, str] = {}
    for argument in arguments:
        role, _, option = argument.partition("=")
        if not option or role in vetoes:
            raise click.UsageError(f"invalid --veto-by {argument!r}: give each role once, as in legal=reject")
        vetoes[role] = option
    return vetoes


def _report_decision(out: Output, decision: Decision) -> int:
    if out.json:
        out.object(_json(decision))
    elif out.quiet:
        out.line(decision.winner or "")
    else:
        _print_decision(out, decision)
    return 0 if decision.decided else 1


def _json(decision: Decision) -> dict[str, Any]:
    return {**dataclasses.asdict(decision), "turnout": decision.turnout, "confidence": decision.confidence}


def _print_decision(out: Output, decision: Decision) -> None:
    tally = ", ".join(f"{option} {'out' if weight is None else weight}" for option, weight in decision.tally.items())
    out.pairs(
        [
            ("id", decision.id),
            ("outcome", decision.outcome),
            ("winner", decision.winner),
            ("reason", decision.reason),
            ("support", f"{decision.support} of {decision.basis}, {decision.confidence:.0%} agree"),
            ("tally", tally),
            ("turnout", f"{decision.ballots} of {decision.voters} voters"),
            ("silent", " ".join(decision.silent)),
            ("dead", " ".join(decision.dead)),
            ("invalid", "\n".join(f"{agent}: {reason}" for agent, reason in decision.invalid.items())),
            ("closed by", decision.closed_by),
        ]
    )


@command(vote_command, looks=True)
@limit_option(most=1000)
async def ls(mesh: Mesh, out: Output, limit: int) -> None:
    """List votes and answer collections, newest first. Closed ones are kept for a day."""
    listed = await mesh.votes.listed(limit)
    rows = []
    for id, fields in listed:
        try:
            result = codec.decode_record(fields["result"], "decision") if "result" in fields else {}
        except PayloadError as error:
            result = {"reason": f"! {error}"}
        result = result if isinstance(result, dict) else {}
        about = str(result.get("winner") or result.get("reason") or "")
        voters = len(fields.get("electorate", "").split()) // 2
        rows.append(
            (
                id,
                fields.get("state", "unreadable"),
                fields.get("method", ""),
                str(voters),
                fields.get("opened_at", ""),
                about,
                fields.get("question", ""),
            )
        )
    names = ("id", "state", "method", "voters", "opened_at", "about", "question")
    if not out.listed(rows, lambda row: dict(zip(names, row, strict=True)), lambda row: row[0]):
        now = await mesh.status.now_ms()
        shown = [(*row[:4], out.moment(row[4], now), *row[5:]) for row in rows]
        heads = ("VOTE", "STATE", "METHOD", "VOTERS", "OPENED", "OUTCOME", "QUESTION")
        none = f"no votes; open one: {command_line('vote open QUESTION OPTION OPTION')}"
        out.table(heads, shown, right=["VOTERS"], empty=none)


@command(vote_command, looks=True)
@click.argument("id")
async def show(mesh: Mesh, out: Output, id: str) -> None:
    """Show a vote with its ballots and decision."""
    from streammesh.voting.record import deadline_of, role_tasks

    record = await mesh.votes.record(id)
    tasks = role_tasks(record.fields)
    if out.json:
        decision = record.decision
        out.object(
            {
                "id": id,
                "state": record.state,
                "question": record.fields["question"],
                "method": record.method,
                "options": record.options,
                "quorum": record.quorum,
                "veto": record.veto,
                "electorate": dict(record.electorate),
                "ballots": dict(record.ballots),
                "tasks": tasks,
                "decision": decision and _json(decision),
                "audit": record.audit,
            }
        )
        return
    now = await mesh.status.now_ms()
    fields = record.fields
    out.pairs(
        [
            ("question", fields["question"]),
            ("options", ", ".join(record.options)),
            ("state", record.state),
            ("method", record.method),
            ("quorum", f"{record.quorum} of {len(record.electorate)} voters"),
            ("veto", "\n".join(f"{role} can force {option}" for role, option in record.veto.items())),
            ("opened", out.moment(fields["opened_at"], now)),
            ("deadline", out.moment(fields["deadline"], now) if deadline_of(fields) else "none"),
            ("refused", fields.get("refused", "")),
        ]
    )
    if record.decision:
        out.line()
        _print_decision(out, record.decision)
    out.line()
    if "roles" in fields:
        rows = [(role, weight, tasks.get(role, "-"), ballot) for role, weight, ballot in _ballots(record)]
        out.table(("ROLE", "WEIGHT", "TASK", "BALLOT"), rows, right=["WEIGHT"])
    else:
        out.table(("VOTER", "WEIGHT", "BALLOT"), _ballots(record), right=["WEIGHT"])


def _ballots(record: VoteRecord) -> list[tuple[str, str, str]]:
    return [
        (agent, str(weight), record.shown(record.ballots[agent]) if agent in record.ballots else "-")
        for agent, weight in record.electorate
    ]


@command(vote_command, unsafe=False, epilog="Example: streammesh vote cast v-17 second first --as critic.4")
@click.argument("id")
@click.argument("choice", nargs=-1)
@click.option("--as", "agent", required=True, metavar="AGENT", help="Role or ID of the voter, as `vote show` lists it.")
@click.option("--abstain", is_flag=True, help="Take part without choosing an option.")
@click.option("--veto", is_flag=True, help="Veto the option.")
async def cast(
    mesh: Mesh, out: Output, id: str, choice: tuple[str, ...], agent: str, abstain: bool, veto: bool
) -> None:
    """Cast a ballot on behalf of a voter.

    Give one option, or several in order of preference for an approval or ranked vote.
    """
    from streammesh.voting.ballot import Veto

    if abstain == bool(choice) or (veto and len(choice) != 1):
        raise click.UsageError(
            "expected one CHOICE or --abstain; only approval votes and ranked votes accept several choices"
        )
    given: Any = None if abstain else Veto(choice[0]) if veto else choice[0] if len(choice) == 1 else list(choice)
    receipt = await mesh.votes.choose(id, agent, given)
    if receipt.word == "invalid":
        raise click.UsageError(f"this ballot is not valid for vote {id}; see: {command_line('vote show', id)}")
    out.report({"id": id, "agent": agent, "verdict": receipt.word, "state": receipt.state}, receipt.state)


@command(vote_command)
@click.argument("id")
async def close(mesh: Mesh, out: Output, id: str) -> int:
    """Close a vote that is due and print its decision. Exit with 5 if it stays open."""
    from streammesh.voting.record import deadline_of

    state, _, left = await mesh.votes.close(id, by="cli")
    record = await mesh.votes.record(id)
    if state == "open":
        until = f"for another {left:.1f} s" if deadline_of(record.fields) else "until its roles have answered"
        raise Ended(
            f"vote {id} is open {until}, so it cannot be closed yet; wait, or cancel it with "
            f"`{command_line('vote cancel', id)}`",
            5,
        )
    if record.decision is None:
        raise VoteError(
            f"{id!r} is not a vote, so it has no decision; collect() created it to gather answers (state: {state})"
        )
    return _report_decision(out, record.decision)


@command(vote_command, looks=True)
@click.argument("id")
async def recount(mesh: Mesh, out: Output, id: str) -> int:
    """Recount a closed vote from its audit log. Exit with 1 if the result differs."""
    counted = await mesh.votes.recount(id)
    if out.json:
        recounted = {"outcome": counted.outcome, "winner": counted.winner, "support": counted.support}
        out.object({"id": id, "agrees": counted.agrees, "recount": recounted, "record": _json(counted.record)})
    else:
        verdict = (
            "the record agrees"
            if counted.agrees
            else f"the record says {counted.record.outcome}, {counted.record.winner}"
        )
        out.line(f"{counted.outcome}, {counted.winner or 'no winner'}, support {counted.support}: {verdict}")
    return 0 if counted.agrees else 1


@command(vote_command)
@click.argument("id")
@click.option("--by", default="cli", metavar="WHO", help="Name to record in the decision.")
async def cancel(mesh: Mesh, out: Output, id: str, by: str) -> int:
    """Close an open vote without a decision."""
    state = await mesh.votes.cancel(id, by=by)
    out.report({"id": id, "state": state}, state)
    if state != "cancelled":
        out.note(f"vote {id} was already closed: {state}")
    return 0 if state == "cancelled" else 6
