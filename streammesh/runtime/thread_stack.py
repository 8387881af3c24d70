"""Makes it safe to read the stack of a thread that keeps running."""

from __future__ import annotations

import gc
import sys
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def reading_stacks() -> Iterator[None]:
    """Use the frames from `sys._current_frames` only inside this block."""
    # In Python 3.11, `f_back` can start a collection, which lets the thread leave that frame. That corrupts memory.
    pauses_collector = sys.version_info < (3, 12) and gc.isenabled()
    if pauses_collector:
        gc.disable()
    try:
        yield
    finally:
        if pauses_collector:
            gc.enable()
