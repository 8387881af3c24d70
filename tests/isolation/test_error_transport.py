"""An error from a worker process keeps its class, and a log handler can pickle it."""

from __future__ import annotations

import json
import pickle  # noqa: TID251
import traceback
from typing import Any

import pytest

from streammesh import Reject, Retry
from streammesh.isolation.process_pool import unpacked
from streammesh.isolation.worker_process import error_head


class Coded(Exception):
    code = 0

    def __init_subclass__(cls, code: int) -> None:
        cls.code = code


class Quota(Coded, code=429):
    __slots__ = ("left",)
    left: int


class OutOfStock(Reject):
    def __init__(self, item: str) -> None:
        super().__init__(f"no {item}")
        self.item = item


class Busy(Retry): ...


class Refused(Exception):
    """Its text needs something that does not travel."""

    def __str__(self) -> str:
        return type(self.args[0]).__name__


def carried(error: BaseException) -> Any:
    with pytest.raises(BaseException) as caught:
        unpacked(json.loads(json.dumps(error_head(error))), b"")
    return caught.value


@pytest.mark.parametrize("error", [KeyError("a"), FileNotFoundError(2, "no", "x"), Quota("no"), Busy(5)], ids=repr)
def test_exception_from_a_worker_process_keeps_its_class_and_message(error: BaseException) -> None:
    assert (type(carried(error)), str(carried(error))) == (type(error), str(error))


def test_exception_from_a_worker_process_keeps_its_attributes() -> None:
    quota = Quota("no")
    quota.left = 3
    assert (carried(quota).code, carried(quota).left) == (429, 3)
    own = carried(OutOfStock("pen"))
    assert (type(own), own.item, own.reason) == (OutOfStock, "pen", "no pen")


@pytest.mark.parametrize("error", [KeyError("a"), Refused(object())], ids=["exact", "look-alike"])
def test_exception_from_a_worker_process_can_be_pickled(error: BaseException) -> None:
    again = pickle.loads(pickle.dumps(carried(error)))  # noqa: S301
    assert isinstance(again, type(error))
    assert str(again) == str(error)


def test_traceback_from_a_worker_process_ends_with_the_handler_frames() -> None:
    def charge() -> None:
        raise KeyError("card")

    with pytest.raises(KeyError) as caught:
        charge()
    error = carried(caught.value)
    *_, (frame, line) = traceback.walk_tb(error.__traceback__)
    assert (frame.f_globals["__name__"], frame.f_code.co_name) == (__name__, "charge")
    assert line == charge.__code__.co_firstlineno + 1
    assert traceback.format_tb(error.__traceback__)[-1].endswith('in charge\n    raise KeyError("card")\n')


def test_exception_group_from_a_worker_process_keeps_its_members() -> None:
    group = ExceptionGroup("two", [KeyError("card"), ExceptionGroup("one", [OSError(28, "full")])])
    assert [type(one) for one in carried(group).exceptions] == [KeyError, OSError]
    error = ValueError("no order")
    error.__cause__ = group
    assert len(carried(error).__cause__.exceptions) == 2
