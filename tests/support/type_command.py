"""Runs a command through `prefork.py`: `python -I -S type_command.py SOCKET -m streammesh info`.

This script imports almost nothing, so that it starts quickly. It forwards signals to long-running commands.
"""

import json
import os
import socket
import sys


def forward_signals(pid: int) -> None:
    import signal

    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda number, _: os.kill(pid, number))


if __name__ == "__main__":
    path, *words = sys.argv[1:]
    job = {"words": words, "cwd": os.getcwd(), "env": dict(os.environ), "session": False, "waits": True}
    job |= {"options": [], "descriptors": []}
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(path)
        text = json.dumps(job).encode() + b"\n"
        socket.send_fds(connection, [text[:1]], [0, 1, 2])
        connection.sendall(text[1:])
        replies = connection.makefile()
        pid = int(replies.readline())
        if {"dev", "agent"} & set(words):
            forward_signals(pid)
        code = int(replies.readline())
    sys.exit(code if code >= 0 else 128 - code)
