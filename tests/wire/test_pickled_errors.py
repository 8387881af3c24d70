"""streammesh errors survive pickling, so they can leave a user's process pool unchanged."""

from __future__ import annotations

import inspect
from multiprocessing.reduction import ForkingPickler
from typing import Any

import pytest

from streammesh import Defer, Refuse, Reject, Retry, Throttled, errors

KINDS = [*(getattr(errors, name) for name in errors.__all__), Defer, Refuse, Reject, Retry, Throttled]


@pytest.mark.parametrize("kind", KINDS)
def test_pickled_error_keeps_its_message_and_attributes(kind: Any) -> None:
    own = inspect.isfunction(kind.__init__)
    names = [*inspect.signature(kind).parameters] if own else []
    error = kind(**{name: "why" if name in ("message", "reason") else 2 for name in names}) if own else kind("why")
    again = ForkingPickler.loads(ForkingPickler.dumps(error))
    assert (type(again), str(again), vars(again)) == (kind, str(error), vars(error))
