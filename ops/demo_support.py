"""Process handling and output that the demos share."""

from __future__ import annotations

import subprocess
from collections.abc import Collection


def stop_all(processes: Collection[subprocess.Popen[bytes]], timeout: float) -> None:
    """Drain the agents, and kill each one that takes longer than ``timeout`` seconds."""
    for process in processes:
        process.terminate()
    for process in processes:
        try:
            process.wait(timeout)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()


def printable(text: str) -> str:
    """Replace the control characters that a document or a model may have put into a text."""
    return "".join(char if char.isprintable() or char == "\n" else " " for char in text)
