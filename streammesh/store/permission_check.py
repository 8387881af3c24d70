"""The ACL permissions that an agent needs, and the probes that check them at startup.

A missing permission would otherwise surface only when its command is first used, such as days later when an agent
crashes. An agent therefore tries every command up front, with arguments that change nothing.
"""

from __future__ import annotations

from collections.abc import Mapping

from streammesh.errors import Forbidden

#: Placeholders for a key that never exists, and for an existing hash on which writes of other types fail. If the hash
#: was lost, the earlier HSETNX probe creates it and `mesh_open` fills it in.
_NONE, _META = "none", "meta"

#: Every command that scripts and agents use -> arguments with which it changes nothing.
RIGHTS: dict[str, tuple[str, ...]] = {
    "DEL": (_NONE,), "EVAL": ("return 1", "0"), "EVALSHA": ("0" * 40, "0"),
    "EVAL_RO": ("return 1", "0"), "EVALSHA_RO": ("0" * 40, "0"),
    "EXISTS": (_NONE,), "GET": (_NONE,), "HDEL": (_NONE, "x"), "HEXISTS": (_NONE, "x"), "HGET": (_NONE, "x"),
    "HGETALL": (_NONE,), "HINCRBY": (_NONE, "x", "no number"), "HSCAN": (_NONE, "0"), "HLEN": (_NONE,),
    "HMGET": (_NONE, "x"), "HSET": (_NONE, "x", "y", "no pair"), "HSETNX": (_META, "created_at", "x"),
    "HVALS": (_NONE,), "INCR": (_META,), "INFO": ("server",), "LINDEX": (_NONE, "0"), "LLEN": (_NONE,),
    "LRANGE": (_NONE, "0", "0"), "LTRIM": (_NONE, "0", "0"), "PERSIST": (_NONE,),
    "LPOP": (_NONE,), "PEXPIRE": (_NONE, "1"), "PTTL": (_NONE,), "RPOP": (_NONE,),
    "RPUSH": (_META, "x"), "SADD": (_META, "x"),
    "SCARD": (_NONE,), "SISMEMBER": (_NONE, "x"), "SRANDMEMBER": (_NONE,), "SCAN": ("0", "COUNT", "1"),
    "SET": (_NONE, "x", "XX"), "SMEMBERS": (_NONE,), "SREM": (_NONE, "x"), "TIME": (), "TYPE": (_NONE,),
    "XACK": (_NONE, "x", "0-1"), "XADD": (_NONE, "NOMKSTREAM", "*", "x", "y"),
    "XCLAIM": (_NONE, "x", "y", "0", "0-1"), "XDEL": (_NONE, "0-1"), "XGROUP CREATE": (_NONE, "x", "0"),
    "XGROUP DELCONSUMER": (_NONE, "x", "y"), "XINFO CONSUMERS": (_NONE, "x"), "XINFO GROUPS": (_NONE,),
    "XLEN": (_NONE,), "XPENDING": (_NONE, "x"), "XRANGE": (_NONE, "-", "+"), "XREAD": ("STREAMS", _NONE, "0"),
    "XREADGROUP": ("GROUP", "x", "y", "STREAMS", _NONE, ">"), "XREVRANGE": (_NONE, "+", "-"),
    "XTRIM": (_NONE, "MAXLEN", "1"), "ZADD": (_NONE, "XX", "1", "x"), "ZCARD": (_NONE,), "ZCOUNT": (_NONE, "0", "0"),
    "ZINCRBY": (_NONE, "no number", "x"), "ZRANGE": (_NONE, "0", "0"), "ZRANGEBYSCORE": (_NONE, "0", "0"),
    "ZRANGEBYLEX": (_NONE, "-", "+"), "ZREM": (_NONE, "x"), "ZREMRANGEBYSCORE": (_NONE, "0", "0"),
    "ZSCAN": (_NONE, "0"), "ZSCORE": (_NONE, "x"),
}  # fmt: skip

#: Commands that only inspection and tests need. The CLIENT commands are optional, but make agents react sooner.
LOOKING: dict[str, tuple[str, ...]] = {
    "CLIENT ID": (), "CLIENT UNBLOCK": ("0",),
    "CLIENT LIST": (), "CONFIG GET": ("appendonly",), "HKEYS": (_NONE,), "SMISMEMBER": (_NONE, "x"),
    "SSCAN": (_NONE, "0"), "XINFO STREAM": (_NONE,), "ZLEXCOUNT": (_NONE, "-", "+"),
}  # fmt: skip


def calls(prefix: str, rights: Mapping[str, tuple[str, ...]] = RIGHTS) -> list[list[str]]:
    """Return the probe commands for ``rights`` in the mesh with the key prefix ``prefix``."""
    keys = {_NONE: f"{prefix}nothing", _META: f"{prefix}meta"}
    return [[*name.split(), *(keys.get(arg, arg) for arg in args)] for name, args in rights.items()]


def permission_error(where: str, prefix: str, refused: Mapping[str, str]) -> Forbidden:
    """Build the error for denied commands. ``refused`` maps each command to the server's message."""
    if any("access" in message for message in refused.values()):
        what, rules = f"may not access the keys {prefix}*", f"'~{prefix}*'"
    else:
        what = f"lacks permissions that streammesh needs: {', '.join(refused)}"
        rules = " ".join(f"+{name.lower().replace(' ', '|')}" for name in refused)
    return Forbidden(f"the user at {where} {what}; fix the ACL: ACL SETUSER … {rules}")
