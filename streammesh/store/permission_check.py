"""The rights that the server's user needs, and how an agent checks them before it says that it is ready.

A missing right shows only when its command is needed, which may be days later: when the first agent dies, for example.
So an agent tries all of them at once, each by a call that changes nothing, and names those that are refused.
"""

from __future__ import annotations

from collections.abc import Mapping

from streammesh.errors import Forbidden

__all__ = [
    "LOOKING",
    "RIGHTS",
    "calls",
    "lack",
]


#: A key that never exists, and one that exists and is a hash: the server refuses to write another type to it. Where the
#: server has lost it, HSETNX, which comes first, makes one that `mesh_open` fills.
_NONE, _META = "none", "meta"

#: Command -> arguments with which it changes nothing. All commands that the scripts and an agent's own calls use.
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

#: Commands that only inspection and tests need. With the CLIENT commands, agents react sooner but also work without.
LOOKING: dict[str, tuple[str, ...]] = {
    "CLIENT ID": (), "CLIENT UNBLOCK": ("0",),
    "CLIENT LIST": (), "CONFIG GET": ("appendonly",), "HKEYS": (_NONE,), "SMISMEMBER": (_NONE, "x"),
    "SSCAN": (_NONE, "0"), "XINFO STREAM": (_NONE,), "ZLEXCOUNT": (_NONE, "-", "+"),
}  # fmt: skip


def calls(prefix: str, rights: Mapping[str, tuple[str, ...]] = RIGHTS) -> list[list[str]]:
    """The calls that show which of ``rights`` there are, in the mesh whose keys begin with ``prefix``."""
    places = {_NONE: f"{prefix}nothing", _META: f"{prefix}meta"}
    return [[*name.split(), *(places.get(word, word) for word in words)] for name, words in rights.items()]


def lack(where: str, prefix: str, refused: Mapping[str, str]) -> Forbidden:
    """The error for those that were ``refused``: name -> what the server said."""
    if any("access" in said for said in refused.values()):
        what, cure = f"may not touch the keys {prefix}*", f"'~{prefix}*'"
    else:
        what = f"lacks what streammesh needs: {', '.join(refused)}"
        cure = " ".join(f"+{name.lower().replace(' ', '|')}" for name in refused)
    return Forbidden(f"the user at {where} {what}; mend the ACL: ACL SETUSER … {cure}")
