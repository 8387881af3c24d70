"""``--stall SECONDS`` stops all threads of the test process between a test's statements, as a busy machine may.

Servers and child processes continue. A test that races the clock then fails every time, instead of once a week.
"""

from __future__ import annotations

import ctypes
import linecache
import re
import sys
from inspect import unwrap

import pytest

#: A line that makes a call or an assertion, and declares nothing.
_OBSERVES = re.compile(r"(?!\s*(@|def |async def )).*(\(|\bassert\b)")


def pytest_addoption(parser):
    text = "pause before each call and assertion of the tests that are not marked realtime"
    parser.addoption("--stall", type=float, default=0, metavar="SECONDS", help=text)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item):
    seconds = item.config.option.stall
    if seconds <= 0 or item.get_closest_marker("realtime"):
        return (yield)
    code, seen, previous = unwrap(item.function).__code__, set(), sys.gettrace()

    def on_line(frame, event, _):
        if event == "line" and frame.f_lineno not in seen:
            seen.add(frame.f_lineno)
            if _OBSERVES.match(linecache.getline(code.co_filename, frame.f_lineno)):
                # A call through PyDLL keeps the GIL, so the heartbeat thread stops too.
                ctypes.PyDLL(None).usleep(int(seconds * 1e6))
        return on_line

    sys.settrace(lambda frame, *_: on_line if frame.f_code is code else None)
    try:
        return (yield)
    finally:
        sys.settrace(previous)
