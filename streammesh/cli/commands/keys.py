"""The `keys` command, which lists a mesh's Redis keys with redis-cli commands that are ready to paste."""

from __future__ import annotations

import re
import shlex
from typing import TYPE_CHECKING, Any

import click

from streammesh.cli.output import Output
from streammesh.cli.session import command
from streammesh.inspection.redis_cli_call import redis_auth, redis_cli

if TYPE_CHECKING:
    from streammesh.client.mesh import Mesh


_ROW = re.compile(r"^ {4}(\{mesh\}:\S+) +(STREAM|HASH|ZSET|SET|LIST) +(.+)$", re.MULTILINE)

#: Redis type -> the commands that read a key, unless one of the following tables has others.
READ_COMMANDS_BY_TYPE = {
    "HASH": ["HGETALL {key}"],
    "LIST": ["LRANGE {key} -10 -1"],
    "SET": ["SMEMBERS {key}"],
    "STREAM": ["XREVRANGE {key} + - COUNT 5"],
    "ZSET": ["ZRANGE {key} 0 9 WITHSCORES"],
}
#: By the type and the first segment of a key.
READ_COMMANDS = {
    "HASH attached": ["HKEYS {key}", "TTL {key}"],
    "HASH auction": ["HGETALL {key}", "TTL {key}"],
    "HASH bulk": ["HGETALL {key}", "TTL {key}"],
    "HASH large": ["HKEYS {key}"],
    "HASH outbox": ["TYPE {key}", "TTL {key}"],
    "HASH run": ["HGETALL {key}", "TTL {key}"],
    "HASH task": ["HGETALL {key}", "TTL {key}"],
    "HASH update": ["HGETALL {key}", "TTL {key}"],
    "HASH vote": ["HGETALL {key}", "TTL {key}"],
    "LIST chosen": ["LLEN {key}"],
    "LIST flow": ["LRANGE {key} 0 -1"],
    "LIST journal": ["LRANGE {key} 0 -1"],
    "STREAM auction-audit": ["XRANGE {key} - +"],
    "STREAM chunks": ["XLEN {key}", "XRANGE {key} - + COUNT 3"],
    "STREAM dead": ["XRANGE {key} - + COUNT 3"],
    "STREAM gossip": ["XLEN {key}", "TTL {key}"],
    "STREAM inbox": ["XLEN {key}"],
    "STREAM mail": ["XLEN {key}", "XRANGE {key} - + COUNT 3"],
    "STREAM replies": ["XLEN {key}"],
    "STREAM runs": ["XLEN {key}", "XPENDING {key} agents", "XRANGE {key} - + COUNT 3"],
    "STREAM tasks": ["XLEN {key}", "XPENDING {key} agents", "XRANGE {key} - + COUNT 3"],
    "STREAM vote-audit": ["XRANGE {key} - +"],
    "ZSET agents": ["ZRANGE {key} 0 -1 WITHSCORES"],
    "ZSET bulks": ["ZRANGE {key} 0 9 REV WITHSCORES"],
    "ZSET inboxes": ["ZRANGE {key} 0 -1 WITHSCORES"],
    "ZSET letters": ["ZRANGE {key} 0 9 REV WITHSCORES"],
    "ZSET vanished": ["ZRANGE {key} 0 -1 WITHSCORES"],
    "ZSET wait": ["ZCARD {key}", "ZRANGE {key} 0 9"],
}
#: By the end of a key whose first segment has several uses.
READ_COMMANDS_BY_SUFFIX = {
    "~<group>:<workflow>": ["ZRANGE {key} 0 9 REV"],
    "~question:to": ["ZRANGE {key} 0 9"],
    "~<kind>:ids": ["ZRANGE {key} 0 9"],
    "~<kind>:headers": ["ZRANGE {key} 0 9"],
    "~limit:lines": ["ZRANGE {key} 0 9"],
    "<topic>:erased": ["ZRANGE {key} 0 -1"],
    "<topic>:readers": ["ZRANGE {key} 0 -1 WITHSCORES"],
}


@command(
    looks=True,
    epilog="Placeholders in <> are replaced with real names from this mesh, so you can paste the commands as they are.",
)
@click.argument("word", required=False, metavar="[WORD]")
async def keys_command(mesh: Mesh, out: Output, word: str | None) -> None:
    """List the mesh's Redis keys, with redis-cli commands to read them.

    With WORD, list only the keys that contain it.
    """
    cli = redis_cli(mesh.url)
    named = await _example_names(mesh)
    listed = _listed_keys(mesh, cli, named, word)
    recipes = [] if word else _cookbook(mesh, cli, named)
    if out.json:
        out.lines([*listed, *({"about": about, "lines": [line]} for about, line in recipes)])
        return
    if out.quiet:
        for entry in listed:
            out.line(entry["key"])
        return
    for entry in listed:
        out.line(f"{out.style(entry['key'], bold=True)}  {entry['type']}  {entry['about']}")
        for line in entry["lines"]:
            out.line(f"    {out.style(line, fg='cyan')}")
    for about, line in recipes:
        out.line(out.style(about, bold=True))
        out.line(f"    {out.style(line, fg='cyan')}")
    if mesh.keys.shards > 1:
        out.note(
            f"this mesh has {mesh.keys.shards} shards: {mesh.keys.prefix()} is the first, {mesh.keys.prefix(1)} the "
            "next"
        )
    if not cli:
        out.note(f"{mesh.store.where} is an in-process server, which redis-cli cannot reach")
    elif auth := redis_auth(mesh.url):
        out.note(f"the commands omit the password; run {auth} first")


def _listed_keys(mesh: Mesh, cli: str, named: dict[str, str], word: str | None) -> list[dict[str, Any]]:
    """Describe each key of the layout that contains ``word``, with the commands that read it."""
    from streammesh.wire.keys import __doc__ as layout

    listed = []
    for key, kind, about in _ROW.findall(layout or ""):
        if word and word not in key:
            continue
        key = key.replace("{mesh}", f"{{{mesh.namespace}}}")
        example = key.replace("agent:<id>", "agent:<agent>").replace("run:<id>", "run:<run>")
        example = example.replace("~<group>", "~open").replace("~<kind>", "~run").replace("<bucket>", "<limit>")
        for name, real in named.items():
            example = example.replace(f"<{name}>", real)
        templates = next(
            (templates for end, templates in READ_COMMANDS_BY_SUFFIX.items() if key.endswith(end)),
            READ_COMMANDS.get(f"{kind} {key.split(':')[1]}", READ_COMMANDS_BY_TYPE[kind]),
        )
        lines = [f"{cli} {template.format(key=shlex.quote(example))}" for template in templates] if cli else []
        listed.append({"key": key, "type": kind, "about": about, "lines": lines})
    return listed


def _cookbook(mesh: Mesh, cli: str, named: dict[str, str]) -> list[tuple[str, str]]:
    if not cli:
        return []
    stream = shlex.quote(mesh.keys.tasks(named["capability"]))
    return [
        ("Enqueue a task manually (only `payload` is required)", f"{cli} XADD {stream} '*' payload '{{}}'"),
        ("Enqueue a task with the payload from stdin", f"echo '{{}}' | {cli} -x XADD {stream} '*' payload"),
        ("Count unfinished tasks", f"{cli} XLEN {stream}"),
        ("Show which agent holds each task, and for how long", f"{cli} XPENDING {stream} agents - + 10"),
        (
            "Start a run manually (`payload` is its input)",
            f"{cli} XADD {shlex.quote(mesh.keys.runs(named['workflow']))} '*' payload '{{}}'",
        ),
        ("List all keys of this mesh", f"{cli} --scan --pattern {shlex.quote(mesh.keys.prefix() + '*')}"),
    ]


async def _example_names(mesh: Mesh) -> dict[str, str]:
    """Return a value for each placeholder, using real names from the mesh if there are any."""
    from streammesh.inspection.runs.run_listing import STATES, RunListing, stream_of
    from streammesh.inspection.task_listing import TaskListing
    from streammesh.tasks.record import TaskState

    seen = await mesh.status.overview()
    busiest = sorted(
        seen.capabilities, key=lambda status: (-(status.waiting + status.running), -status.agents, status.capability)
    )
    capability = busiest[0].capability if busiest else "summarize"
    runs = RunListing(mesh.store, mesh.keys)
    started = (await runs.runs(STATES, limit=1)).runs
    schedules = await mesh.schedules.all()
    topics = await mesh.topics.names()
    newest = (await TaskListing(mesh.store, mesh.keys).tasks(set(TaskState), limit=1)).records
    return {
        "capability": capability,
        "agent": seen.agents[0].id if seen.agents else "reader.1",
        "id": newest[0].id if newest else "doc-17",
        "client": mesh.replies.client,
        "topic": topics[0] if topics else "news",
        "name": schedules[0].name if schedules else "morning",
        "run": started[0].id if started else "digest-17",
        "workflow": stream_of(started[0]) if started else "digest",
        "state": "succeeded",
    }
