"""A fork does not copy a host name lookup that is in progress."""

from __future__ import annotations

PROGRAM = """
import os, sys, threading, time
from streammesh.store import name_lookups

name_lookups.MAX_FORK_DELAY_S = 30
started, finished = threading.Event(), []

def look_up():
    started.set()
    while not name_lookups._gate.locked():
        time.sleep(0.001)
    finished.append(True)

threading.Thread(target=name_lookups.between_forks, args=(look_up,), daemon=True).start()
assert started.wait(30)
if child := os.fork():
    assert name_lookups.between_forks(lambda: "parent") == "parent"
    sys.exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
os._exit(0 if finished and name_lookups.between_forks(lambda: "child") == "child" else 1)
"""


def test_process_fork_during_a_dns_lookup_leaves_dns_working_in_both_processes(script):
    assert script(PROGRAM).wait(60) == 0
