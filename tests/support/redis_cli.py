"""A stand-in for `redis-cli`, built on redis-py. It supports the options that the docs use.

    python -m tests.support.redis_cli [-s SOCKET | -p PORT] [-n DATABASE] [-x] [--scan --pattern P] COMMAND…

It prints replies as `redis-cli` does on a terminal, and exits with 1 on an error reply, like `redis-cli -e`.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from typing import Any

import redis

__all__ = ["main", "shown"]


def shown(reply: Any, indent: str = "") -> str:
    """A reply as redis-cli writes it on a terminal."""
    if isinstance(reply, list):
        if not reply:
            return "(empty array)"
        width = len(str(len(reply)))
        lines: list[str] = []
        for number, item in enumerate(reply, 1):
            head = f"{number:>{width}}) "
            lines.append((indent if lines else "") + head + shown(item, indent + " " * len(head)))
        return "\n".join(lines)
    if reply is None:
        return "(nil)"
    if isinstance(reply, int):
        return f"(integer) {reply}"
    if isinstance(reply, Exception):
        return f"(error) {reply}"
    return '"' + str(reply).replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n") + '"'


def main(arguments: Sequence[str]) -> int:
    """Run the command line, and return the exit code."""
    parser = argparse.ArgumentParser(prog="redis-cli", add_help=False)
    parser.add_argument("-s", dest="socket")
    parser.add_argument("-p", dest="port", type=int, default=6379)
    parser.add_argument("-n", dest="database", type=int, default=0)
    parser.add_argument("-x", action="store_true", dest="last_from_stdin")
    parser.add_argument("--scan", action="store_true")
    parser.add_argument("--pattern", default="*")
    parser.add_argument("words", nargs=argparse.REMAINDER)
    options = parser.parse_args(arguments)
    with redis.Redis(
        port=options.port, unix_socket_path=options.socket, db=options.database, protocol=2, decode_responses=True
    ) as client:
        # Keep replies raw, because redis-py would convert some of them to dictionaries.
        client.response_callbacks.clear()
        return _run(client, options)


def _run(client: redis.Redis, options: argparse.Namespace) -> int:
    if options.scan:
        cursor = "0"
        while True:
            cursor, keys = client.execute_command("SCAN", cursor, "MATCH", options.pattern)
            sys.stdout.writelines(shown(key) + "\n" for key in keys)
            if str(cursor) == "0":
                return 0
    words = [*options.words, sys.stdin.read()] if options.last_from_stdin else options.words
    try:
        sys.stdout.write(shown(client.execute_command(*words)) + "\n")
    except redis.ResponseError as error:
        sys.stderr.write(f"{error}\n")
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
