"""Keeps script calls within the argument limit of hosted servers.

A longer call sends its arguments joined into one string, which the first line of every script splits again. Unlike
several shorter calls, this keeps a large commit or lease renewal atomic.
"""

from __future__ import annotations

import secrets
from collections.abc import Sequence
from typing import Any

#: ElastiCache Serverless rejects longer commands. The command's name is counted as well.
MAX_ARGUMENTS = 3999

#: Not valid UTF-8, so no name, ID or JSON value equals it.
_MARKER = b"\xffpacked"

#: One line, so that it does not shift the line numbers in the errors of scripts.
UNPACK = (
    r"if #ARGV == 3 and ARGV[1] == '\255packed' then "
    "local argv, find, sub, mark, all, from, n = ARGV, string.find, string.sub, ARGV[2], ARGV[3], 1, 0 "
    "argv[2], argv[3] = nil, nil "
    "repeat local first, last = find(all, mark, from, true) "
    "n = n + 1 argv[n] = sub(all, from, (first or 0) - 1) from = last and last + 1 "
    "until not from end "
)


def within_limit(keys: Sequence[Any], args: Sequence[Any]) -> Sequence[Any]:
    """Return ``args``, or their packed form if the script call would have too many arguments."""
    if 3 + len(keys) + len(args) <= MAX_ARGUMENTS:
        return args
    try:
        encoded = [arg if type(arg) is bytes else _encoded(arg) for arg in args]
    except (TypeError, UnicodeEncodeError):
        # The connection rejects such a value with its usual error.
        return args
    separator = b"\xff"
    while (joined := separator.join(encoded)).count(separator) != len(encoded) - 1:
        separator = b"\xff" + secrets.token_hex(8).encode()
    return _MARKER, separator, joined


def _encoded(arg: Any) -> bytes:
    if isinstance(arg, str):
        return arg.encode("utf-8", "surrogateescape")
    if type(arg) is int or type(arg) is float:
        return repr(arg).encode()
    return bytes(memoryview(arg))
