"""A signal handler may interrupt a call of the sync client at any line, and a fork may close all its files."""

from __future__ import annotations

import _thread
import subprocess
from collections.abc import Callable
from functools import partial

import pytest

from streammesh.errors import ConfigError
from streammesh.sync import Mesh
from tests.conftest import ended

Script = Callable[..., subprocess.Popen[str]]

# A trace function stands for the signal handler: it runs before the n-th line or return of the call, for each n.
EVERY_LINE = """
import itertools, sys
from streammesh.sync import Mesh

class Interrupt(BaseException): pass

def interrupt(): raise Interrupt

with Mesh.connect(URL, namespace=SPACE) as mesh:
    mesh.enqueue("x")
    for n in itertools.count():
        events = itertools.count()

        def trace(frame, event, _):
            if next(events) == n:
                {handler}
            return trace

        sys.settrace(trace)
        try:
            mesh.enqueue("x")
        except Interrupt:
            pass
        sys.settrace(None)
        mesh.enqueue("x")
        if next(events) <= n:
            break
print(n > 20)
"""


@pytest.mark.parametrize("handler", ["interrupt()", "mesh.enqueue('y')"])
def test_client_still_works_after_an_os_signal_handler_interrupts_a_call_at_any_line(
    script: Script, handler: str
) -> None:
    code, out, err = ended(script(EVERY_LINE.format(handler=handler)))
    assert (code, out) == (0, "True\n"), err


def test_gevent_or_eventlet_monkey_patching_after_import_raises_config_error(monkeypatch: pytest.MonkeyPatch) -> None:
    mesh, own = Mesh.connect("memory://"), _thread.get_ident
    monkeypatch.setattr(_thread, "get_ident", partial(own))
    with pytest.raises(ConfigError, match="gevent or eventlet patched"):
        mesh.enqueue("x")


DAEMON = """
import gc, os, tempfile
from streammesh.sync import Mesh

mesh = Mesh.connect(URL, namespace=SPACE)
mesh.enqueue("x")
if not os.fork():
    os.closerange(3, 200)
    files = [tempfile.TemporaryFile(buffering=0) for _ in range(50)]
    mesh.enqueue("x")
    gc.collect()
    print(sum(file.write(b"x") for file in files), flush=True)
    os._exit(0)
os.wait()
"""


def test_client_does_not_close_file_descriptors_that_a_forked_child_has_reused(script: Script) -> None:
    code, out, err = ended(script(DAEMON))
    assert (code, out) == (0, "50\n"), err


SUBSCRIBED = """
import os, threading
from streammesh.sync import Mesh

mesh = Mesh.connect(URL, namespace=SPACE)
with mesh.subscribe("news") as messages:
    if child := os.fork():
        os.wait()
        mesh.publish("news", "rain")
        print(next(messages).payload)
if not child:
    print(threading.active_count(), flush=True)
    os._exit(0)
"""


def test_forked_process_does_not_disturb_the_subscription_of_its_parent(script: Script) -> None:
    code, out, err = ended(script(SUBSCRIBED))
    assert (code, out) == (0, "1\nrain\n"), err
