"""A readiness probe that reads the agent's ready file instead of connecting to Redis.

    python -m streammesh.health /tmp/ready [SECONDS]

An agent started with `--ready-file PATH` rewrites that file at every heartbeat while its read loop is running, and
removes it when it drains. The file holds one line of JSON: `{"state":"ready","at":<unix seconds>}`. The agent is ready
if the state is "ready" and the file is at most SECONDS old (default 15). A hung or killed agent stops writing it.

Exits with 0 if the agent is ready, 1 if it is not (printing the reason), and 2 for invalid arguments.

Health checks run every few seconds in every replica, so this module imports only the standard library.
"""

import json
import sys
import time

MAX_AGE = 15.0  # seconds: six heartbeats of an agent with the default lease


def judge(path: str, max_age: float = MAX_AGE, now: float | None = None) -> str:
    """Return "" if the agent that writes `path` is ready, and otherwise the reason."""
    try:
        with open(path, encoding="utf-8") as file:
            heartbeat = json.loads(file.read(4096))
        state, at = str(heartbeat["state"]), float(heartbeat["at"])
    except FileNotFoundError:
        return "no ready file: the agent is starting, draining or gone"
    except (OSError, ValueError, KeyError, TypeError, RecursionError) as error:
        return f"unreadable ready file {path}: {type(error).__name__}: {error}"
    if state != "ready":
        return f"the agent is {state}"
    age = (time.time() if now is None else now) - at
    if not abs(age) <= max_age:  # A heartbeat in the future means that the clock was set back, so it proves nothing.
        return f"last heartbeat {age:.0f} s ago, more than {max_age:g} s: the agent is hung or was killed"
    return ""


def main(arguments: list[str]) -> int:
    """Check the file named in `arguments` and return the exit code."""
    try:
        path, max_age = arguments[0], float(arguments[1]) if len(arguments) > 1 else MAX_AGE
    except (IndexError, ValueError):
        sys.stderr.write("usage: health.py FILE [SECONDS]\n")
        return 2
    reason = judge(path, max_age)
    sys.stdout.write(f"{reason or 'ready'}\n")
    return 1 if reason else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
