"""Roles in the server's ACL: the commands that each may call, and the keys that it may write or read.

A script runs with the rights of the user who calls it. A refusal in its middle leaves what it wrote before, so a role
has every right that its scripts may need.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any

from streammesh.inspection.server_checks import Finding
from streammesh.runs.user_redis_writes import COMMANDS
from streammesh.store.permission_check import LOOKING, RIGHTS, calls
from streammesh.store.server_errors import forbidden
from streammesh.store.store import Store
from streammesh.wire.keys import Keys

__all__ = ["ROLES", "Role", "acl_rule", "examine_roles"]


@dataclass(frozen=True, slots=True)
class Role:
    """``about`` says who has it. It calls the ``scripts`` (empty: all), and ``commands`` in them or by itself.

    ``writes`` and ``reads`` are what follows the prefix of a mesh in the keys that it may write, or only read.
    """

    about: str
    scripts: tuple[str, ...]
    commands: tuple[str, ...]
    writes: tuple[str, ...]
    reads: tuple[str, ...] = ()


#: Every connection calls these: to say its name, to find the server of a key, and to judge that server.
_CONNECTION = ("client|id", "client|setinfo", "client|setname", "cluster|info", "cluster|slots", "info", "select")
#: Who writes may ask for a level of durability.
_DURABILITY = ("set", "wait", "waitaof")
#: Servers before version 7.2 do not know these, and refuse a rule that names them.
_SINCE_7_2 = ("client|setinfo", "waitaof")

_PRODUCER_SCRIPTS = ("task_enqueue", "task_deduplicate", "task_cancel", "task_wait", "run_start", "run_deliver")
_PRODUCER_COMMANDS = """
del eval evalsha exists get hdel hexists hget hgetall hincrby hmget hset hsetnx incr lindex llen lrange ltrim persist
pexpire rpop rpush sadd smembers srem time type xack xadd xdel xgroup|create xlen xpending xrange xread xrevrange zadd
zrange zrangebylex zrem zscore
"""
_PRODUCER_KEYS = """
arrivals asks auction-audit:* auction:* auctions bids:* caps chunks:* confirmed corr:* debounce:* due ended:* events
failed-runs flow:* gated halted-runs history:* hour:* inbox:* inboxes journal:* large:* mail:* refused replies:* run:*
runs:* slots:* started:* tally:* task:* tasks:* totals:* turns:* unique:* update:* vote:* wait:* workflows
"""
_CALLER_SCRIPTS = (
    *("agent_list", "message_send", "topic_open", "topic_take", "topic_done", "topic_leave", "run_answer"),
    *("vote_open", "vote_close", "auction_open", "auction_cancel"),
)
_CALLER_COMMANDS = """
hlen scard sismember srandmember xclaim xgroup|delconsumer xinfo|consumers xinfo|groups xreadgroup xtrim zcount
zremrangebyscore
"""
_CALLER_KEYS = "ballots:* broadcast dead:* letters sent:* topic:* topics vote-audit:* votes"
#: Lists and numbers are made by a script that only reads.
_LOOKS = ("eval_ro", "evalsha_ro")
_OBSERVER_COMMANDS = """
exists get hget hgetall hkeys hlen hmget hvals llen lrange pttl scan scard sismember smembers smismember srandmember
sscan time type xinfo|consumers xinfo|groups xinfo|stream xlen xpending xrange xread xrevrange zcard zcount zlexcount
zrange zscore
"""


def _names(commands: Iterable[str]) -> tuple[str, ...]:
    """Commands as an ACL writes them."""
    return tuple(command.lower().replace(" ", "|") for command in commands)


_OF_PRODUCERS = (*_PRODUCER_COMMANDS.split(), *_DURABILITY, *_LOOKS)
_OF_AGENTS = (*_names(RIGHTS), "client|list", "client|unblock", *_DURABILITY)
_READ_BY_CLIENTS = ("agent:*", "agents", "cap:*", "limit:*", "members", "meta", "weights:*")

ROLES = {
    "observer": Role("looks, and changes nothing", ("look",), (*_OBSERVER_COMMANDS.split(), *_LOOKS), (), ("*",)),
    "producer": Role(
        "enqueues tasks, starts and signals runs, waits for results",
        _PRODUCER_SCRIPTS,
        _OF_PRODUCERS,
        tuple(_PRODUCER_KEYS.split()),
        _READ_BY_CLIENTS,
    ),
    "caller": Role(
        "a producer that also sends messages, publishes, subscribes, answers questions, opens votes and auctions",
        (*_PRODUCER_SCRIPTS, *_CALLER_SCRIPTS),
        (*_OF_PRODUCERS, *_CALLER_COMMANDS.split()),
        (*_PRODUCER_KEYS.split(), *_CALLER_KEYS.split()),
        (*_READ_BY_CLIENTS, "rate:*"),
    ),
    "agent": Role("works", (), _OF_AGENTS, ("*",)),
    "operator": Role("steers and repairs the mesh", (), (*_OF_AGENTS, *_names(LOOKING)), ("*",)),
}


def acl_rule(role: str, namespace: str, version: tuple[int, ...] = (7, 2)) -> str:
    """The rule that gives a user exactly the rights of ``role`` in a mesh, for ACL SETUSER or an ACL file.

    ``version`` is the server's as Redis counts.
    """
    one = ROLES[role]
    new = _SINCE_7_2 if version < (7, 2) else ()
    commands = sorted({*_CONNECTION, *one.commands} - set(new))
    words = ["resetkeys", "resetchannels", "clearselectors", "-@all", *(f"+{command}" for command in commands)]
    # The prefix alone is the first key of every script.
    words += _patterns("~", namespace, one.writes if "*" in one.writes or not one.writes else ("", *one.writes))
    words += _patterns("%R~", namespace, one.reads)
    if "*" in one.writes:
        # Writes of workflows (`run.redis`) may use more commands, on their own keys.
        own = " ".join([*(f"+{name}" for name in sorted(_names(COMMANDS))), *_patterns("~", namespace, ("user:*",))])
        words.append(f"({own})")
    return " ".join(words)


def _patterns(kind: str, namespace: str, words: Iterable[str]) -> list[str]:
    """Patterns of keys, for the first shard and for all others."""
    return [f"{kind}{{{tag}}}:{word}" for word in words for tag in (namespace, f"{namespace}/*")]


async def examine_roles(store: Store, keys: Keys) -> list[Finding]:
    """For which roles the rights of this user are enough. Tries each right by a call that changes nothing."""
    prefixes = [keys.prefix(shard) for shard in range(min(keys.shards, 2))]
    commands = {**RIGHTS, **LOOKING}
    refused = {
        name
        for name, said in zip(_names(commands), await _refusals(store, calls(prefixes[0], commands)), strict=True)
        if said and "access" not in said
    }
    words = {word for one in ROLES.values() for word in (*one.writes, *one.reads)}
    tries = {
        (kind, f"{prefix}{word}"): [*how, f"{prefix}{word.replace('*', 'nothing')}", *more]
        for word in sorted(words)
        for prefix in prefixes
        for kind, how, more in (("~", ("EVAL", "return 1", 1), ()), ("%R~", ("HGET",), ("x",)))
    }
    closed = {one for one, said in zip(tries, await _refusals(store, tries.values()), strict=True) if "access" in said}
    found = []
    for name, role in ROLES.items():
        lacks = [f"+{command}" for command in role.commands if command in refused]
        for kind, some in (("~", role.writes), ("%R~", role.reads)):
            lacks += [
                f"{kind}{prefix}{word}" for word in some for prefix in prefixes if (kind, f"{prefix}{word}") in closed
            ]
        text = f"this user lacks {', '.join(lacks[:8])}" + (f" and {len(lacks) - 8} more" if len(lacks) > 8 else "")
        cure = f"streammesh acl --role {name} prints the whole rule"
        found.append(Finding(name, "note", text, cure) if lacks else Finding(name, "ok", f"this user {role.about}"))
    if all(one.verdict == "note" for one in found):
        found.append(Finding("rights", "fault", "this user has the rights of no role", "ask who made it"))
    return found


async def _refusals(store: Store, commands: Iterable[Sequence[Any]]) -> list[str]:
    """For each command why this user may not call it; '' where it may."""
    replies = await store.commands(commands, strict=False)
    return [str(reply) if isinstance(reply, Exception) and forbidden(reply) else "" for reply in replies]
