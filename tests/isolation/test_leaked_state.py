"""The shortcuts that a worker process takes between tasks give the same results as the public functions."""

from __future__ import annotations

import io
import json
import os
import signal
import sys

import pytest

from streammesh.isolation import worker_process
from streammesh.isolation.leaked_state import SETTING_NAMES, InterpreterState, process_settings, set_signal_handler
from streammesh.isolation.worker_process import SIZES, packed, receive


def test_process_settings_reports_the_same_signal_handler_and_mask_as_the_signal_module() -> None:
    def settings() -> tuple[object, object]:
        found = dict(zip(SETTING_NAMES, process_settings(), strict=True))
        return found["the handler of SIGUSR1"], found["the mask of signals"]

    handler, mask = signal.getsignal(signal.SIGUSR1), signal.pthread_sigmask(signal.SIG_BLOCK, ())
    assert settings() == (handler, mask)
    try:
        set_signal_handler(signal.SIGUSR1, print)
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR2])
        assert signal.getsignal(signal.SIGUSR1) is print
        assert settings() == (print, {*mask, signal.SIGUSR2})
    finally:
        signal.signal(signal.SIGUSR1, handler)
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def test_os_environ_still_lists_every_variable_in_the_private_data_attribute(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LEAKED_STATE_TEST", "1")
    assert set(map(os.fsdecode, vars(os.environ)["_data"])) == set(os.environ)


@pytest.mark.parametrize("replaced", ["never", "before the snapshot", "by the task"])
def test_state_restore_brings_back_removed_environ_and_sys_path_entries_and_keeps_added_entries(
    monkeypatch, replaced: str
) -> None:
    monkeypatch.setenv("LEAKED_STATE_REMOVED", "kept")
    monkeypatch.setenv("LEAKED_STATE_ADDED", "")
    monkeypatch.delenv("LEAKED_STATE_ADDED")
    monkeypatch.setattr(sys, "path", [*sys.path, "/removed"])
    if replaced == "before the snapshot":
        monkeypatch.setattr(os, "environ", dict(os.environ))
    state = InterpreterState()
    if replaced == "by the task":
        monkeypatch.setattr(os, "environ", dict(os.environ))
    # The sizes stay the same.
    os.environ["LEAKED_STATE_ADDED"] = os.environ.pop("LEAKED_STATE_REMOVED")
    sys.path[-1] = "/added"
    state.restore()
    assert os.environ["LEAKED_STATE_REMOVED"] == os.environ["LEAKED_STATE_ADDED"] == "kept"
    assert sys.path[-2:] == ["/removed", "/added"]


USUAL = list(worker_process._USUAL_HEADS.values())


@pytest.mark.parametrize(
    "head",
    [
        *USUAL,
        *({**head, name: True} for head in USUAL for name in (*head, "recycled")),
        {"do": "begin", "argv": ["\udcff"], "grace": float("inf"), "memory": 2**70},
    ],
)
def test_worker_process_message_format_is_compatible_with_earlier_releases(head: dict[str, object]) -> None:
    frame = packed(head, b"body")
    assert frame[SIZES.size :] == json.dumps(head).encode() + b"body"
    for _ in range(2):
        received = receive(io.BytesIO(frame))
        assert received == (head, b"body")
        received[0].clear()
