"""Redis ACL roles: the commands that each role may call, and the keys that it may read or write.

A script runs with its caller's permissions. A denial in the middle of a script does not roll back earlier writes, so a
role must include every permission that its scripts can need.

Redis users keep the rule of the release that created them. The roles therefore grant spare prefixes in advance, so that
a later release can add keys without a new rule. Each prefix names the lowest role that may write its keys.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any

from streammesh.inspection.doctor.server_checks import Finding
from streammesh.runs.user_redis_writes import COMMANDS
from streammesh.store.permission_check import LOOKING, RIGHTS, calls
from streammesh.store.server_errors import forbidden
from streammesh.store.store import Store
from streammesh.text.commands import command_line
from streammesh.wire.keys import Keys


@dataclass(frozen=True, slots=True)
class Role:
    """The permissions of a role. `about` describes what its users do.

    The role calls `scripts` (empty means all) and needs `commands`, directly or inside scripts. `writes` and `reads`
    are key patterns without the mesh prefix. The spare patterns are granted too, but no key uses them yet.
    """

    about: str
    scripts: tuple[str, ...]
    commands: tuple[str, ...]
    writes: tuple[str, ...]
    reads: tuple[str, ...] = ()
    spare_writes: tuple[str, ...] = ()
    spare_reads: tuple[str, ...] = ()


#: Every connection uses these to identify itself, route keys and check the server.
_CONNECTION = ("client|id", "client|setinfo", "client|setname", "cluster|info", "cluster|slots", "info", "select")
#: Any writer may request a durability level.
_DURABILITY = ("set", "wait", "waitaof")
#: This only makes memory estimates more exact, so a rule from an earlier release stays valid.
_FOR_ESTIMATES = ("object|encoding",)
#: Servers older than 7.2 reject a rule that names these commands.
_SINCE_7_2 = ("client|setinfo", "waitaof")

_PRODUCER_SCRIPTS = (
    "task_enqueue",
    "task_enqueue_many",
    "task_deduplicate",
    "task_cancel",
    "task_wait",
    "run_start",
    "run_release",
    "run_deliver",
    "value_put",
    "value_release",
    "storage_note",
    "replica_shortage",
)
_PRODUCER_COMMANDS = """
del eval evalsha exists get hdel hexists hget hgetall hincrby hmget hset hsetnx incr lindex llen lrange ltrim persist
pexpire rpop rpush sadd smembers srem time type xack xadd xdel xgroup|create xlen xpending xrange xread xrevrange zadd
zrange zrangebylex zrem zscore
"""
_PRODUCER_KEYS = """
attached:*
arrivals asks auction-audit:* auction:* auctions bids:* caps chunks:* confirmed corr:* debounce:* due ended:* events
failed-runs flow:* gated halted-runs history:* hour:* inbox:* inboxes journal:* large:* mail:* refused replies:* run:*
runs:* slots:* started:* tally:* task:* tasks:* totals:* turns:* unique:* update:* vote:* wait:* workflows
"""
_CALLER_SCRIPTS = (
    *("agent_list", "message_send", "topic_open", "topic_take", "topic_done", "topic_leave", "run_answer"),
    *("vote_open", "vote_close", "auction_open", "auction_cancel", "call_attach", "call_uncount"),
    *("task_retry", "run_retry", "run_retry_check", "run_retry_continue"),
)
_CALLER_COMMANDS = """
hlen pttl scard sismember srandmember xclaim xgroup|delconsumer xinfo|consumers xinfo|groups xreadgroup xtrim zcount
zremrangebyscore
"""
_CALLER_KEYS = "ballots:* broadcast dead:* letters sent:* topic:* topics vote-audit:* votes"
#: Lists and statistics come from read-only scripts.
_READ_ONLY_EVAL = ("eval_ro", "evalsha_ro")
_OBSERVER_COMMANDS = """
exists get hget hgetall hkeys hlen hmget hvals llen lrange pttl scan scard sismember smembers smismember srandmember
sscan time type xinfo|consumers xinfo|groups xinfo|stream xlen xpending xrange xread xrevrange zcard zcount zlexcount
zrange zscore
"""


def _names(commands: Iterable[str]) -> tuple[str, ...]:
    """Convert command names to ACL syntax."""
    return tuple(command.lower().replace(" ", "|") for command in commands)


_PRODUCER_PERMISSIONS = (*_PRODUCER_COMMANDS.split(), *_DURABILITY, *_READ_ONLY_EVAL)
_AGENT_PERMISSIONS = (*_names(RIGHTS), "client|list", "client|unblock", *_DURABILITY)
_READ_BY_CLIENTS = ("agent:*", "agents", "cap:*", "limit:*", "members", "meta", "weights:*")

ROLES = {
    "observer": Role("has read-only access", ("look",), (*_OBSERVER_COMMANDS.split(), *_READ_ONLY_EVAL), (), ("*",)),
    "producer": Role(
        "enqueues tasks, starts and signals runs, waits for results",
        _PRODUCER_SCRIPTS,
        _PRODUCER_PERMISSIONS,
        tuple(_PRODUCER_KEYS.split()),
        _READ_BY_CLIENTS,
        spare_writes=("by-producer:*",),
        spare_reads=("by-agent:*",),
    ),
    "caller": Role(
        "is a producer that also sends messages, publishes, subscribes, answers questions, opens votes and auctions",
        (*_PRODUCER_SCRIPTS, *_CALLER_SCRIPTS),
        (*_PRODUCER_PERMISSIONS, *_CALLER_COMMANDS.split()),
        (*_PRODUCER_KEYS.split(), *_CALLER_KEYS.split()),
        (*_READ_BY_CLIENTS, "rate:*"),
        spare_writes=("by-producer:*", "by-caller:*"),
        spare_reads=("by-agent:*",),
    ),
    "agent": Role("runs tasks and workflows", (), _AGENT_PERMISSIONS, ("*",)),
    "operator": Role("administers and repairs the mesh", (), (*_AGENT_PERMISSIONS, *_names(LOOKING)), ("*",)),
}


def acl_rule(role: str, namespace: str, version: tuple[int, ...] = (7, 2)) -> str:
    """Build the rule for `ACL SETUSER` or an ACL file that grants exactly the permissions of `role` in a mesh.

    `version` is the server's `redis_version`.
    """
    grant = ROLES[role]
    unsupported = _SINCE_7_2 if version < (7, 2) else ()
    optional = _FOR_ESTIMATES if role in ("observer", "operator") else ()
    commands = sorted({*_CONNECTION, *grant.commands, *optional} - set(unsupported))
    rule = ["resetkeys", "resetchannels", "clearselectors", "-@all", *(f"+{command}" for command in commands)]
    writes = (*grant.writes, *grant.spare_writes)
    # The bare prefix is the first key of every script.
    rule += _patterns("~", namespace, writes if "*" in writes or not writes else ("", *writes))
    rule += _patterns("%R~", namespace, (*grant.reads, *grant.spare_reads))
    if "*" in grant.writes:
        # `run.redis` may use more commands, but only on user keys.
        own = " ".join([*(f"+{name}" for name in sorted(_names(COMMANDS))), *_patterns("~", namespace, ("user:*",))])
        rule.append(f"({own})")
    return " ".join(rule)


def _patterns(kind: str, namespace: str, suffixes: Iterable[str]) -> list[str]:
    """Build key patterns for the first shard and for all other shards."""
    return [f"{kind}{{{tag}}}:{suffix}" for suffix in suffixes for tag in (namespace, f"{namespace}/*")]


async def examine_roles(store: Store, keys: Keys) -> list[Finding]:
    """Report which roles the current user can perform. Each permission is probed with a call that changes nothing."""
    prefixes = [keys.prefix(shard) for shard in range(min(keys.shards, 2))]
    commands = {**RIGHTS, **LOOKING}
    refused = {
        name
        for name, error in zip(_names(commands), await _refusals(store, calls(prefixes[0], commands)), strict=True)
        if error and "access" not in error
    }
    denied = await _denied_patterns(store, prefixes)
    found, outdated = [], ""
    for name, role in ROLES.items():
        missing = [f"+{command}" for command in role.commands if command in refused]
        missing += [pattern for pattern in _in_shards(prefixes, role.writes, role.reads) if pattern in denied]
        if missing:
            more = f" and {len(missing) - 8} more" if len(missing) > 8 else ""
            cure = f"{command_line('acl', options=['--role', name])} prints the full rule"
            found.append(Finding(name, "note", f"this user lacks {', '.join(missing[:8])}{more}", cure))
            continue
        found.append(Finding(name, "ok", f"this user {role.about}"))
        if denied.intersection(_in_shards(prefixes, role.spare_writes, role.spare_reads)):
            outdated = name
    if all(finding.verdict == "note" for finding in found):
        cure = f"ask your Redis administrator to apply a rule from {command_line('acl')}"
        found.append(Finding("rights", "fault", "this user's permissions are not enough for any role", cure))
    if outdated:
        text = "this user lacks the spare key prefixes, which this release does not need but a later one may"
        cure = f"apply the rule from {command_line('acl', options=['--role', outdated])} again before the next upgrade"
        found.append(Finding("spare keys", "note", text, cure))
    return found


def _in_shards(prefixes: Sequence[str], writes: Iterable[str], reads: Iterable[str]) -> list[str]:
    """Build the ACL key patterns for the shards with these prefixes."""
    kinds = ("~", writes), ("%R~", reads)
    return [f"{kind}{prefix}{word}" for kind, words in kinds for word in words for prefix in prefixes]


async def _denied_patterns(store: Store, prefixes: Sequence[str]) -> set[str]:
    """Return the key patterns of all roles that the current user lacks."""
    probes: dict[str, tuple[Any, ...]] = {}
    for role in ROLES.values():
        for pattern in _in_shards(prefixes, (*role.writes, *role.spare_writes), (*role.reads, *role.spare_reads)):
            kind, _, key = pattern.replace("*", "nothing").partition("~")
            probes[pattern] = ("HGET", key, "x") if kind == "%R" else ("EVAL", "return 1", 1, key)
    errors = await _refusals(store, probes.values())
    return {pattern for pattern, error in zip(probes, errors, strict=True) if "access" in error}


async def _refusals(store: Store, commands: Iterable[Sequence[Any]]) -> list[str]:
    """Return the permission error for each command, or an empty string if the command is allowed."""
    replies = await store.commands(commands, strict=False)
    return [str(reply) if isinstance(reply, Exception) and forbidden(reply) else "" for reply in replies]
