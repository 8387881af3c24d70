"""Records which headers the hooks of a batch read, because the tasks of one call must agree on those."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from streammesh.runtime.task_control_exceptions import Retry

#: These differ for each trace, so they count only if a hook asks for them by name.
_TRACE_HEADERS = ("tracestate", "baggage")

_log = logging.getLogger("streammesh.agent")


class HeaderReads:
    """The headers that hooks have read for the tasks of one batch capability, in this process."""

    def __init__(self, capability: str) -> None:
        self._capability = capability
        #: None stands for all headers. Threads add to this set, so do not loop over it.
        self.names: set[str | None] = set()
        #: Whether the hooks have finished around one call, which shows what they read during and after a call.
        self.known = False

    def add(self, name: str | None) -> None:
        if name not in self.names and None not in self.names:
            self.names.add(name)
            message = "a hook has read %s, so only tasks with equal values share a call of %s"
            _log.info(message, _described(name), self._capability)

    def values(self, headers: Mapping[str, str], *, cautious: bool = False) -> frozenset[tuple[str, str]]:
        """Return the headers that were read. With ``cautious``, assume that unknown hooks read all."""
        return _selected(headers, self.names | {None} if cautious and not self.known else self.names)


def _selected(headers: Mapping[str, str], names: set[str | None]) -> frozenset[tuple[str, str]]:
    every = None in names
    return frozenset(pair for pair in headers.items() if pair[0] in names or (every and pair[0] not in _TRACE_HEADERS))


def _described(name: str | None) -> str:
    return "all headers" if name is None else f"the header {name!r}"


def _reading(method: Callable[..., Any], *, one: bool = False) -> Any:
    def read(self: WatchedHeaders, *args: Any) -> Any:
        self.note(str(args[0]) if one else None)
        return method(self, *args)

    return read


class WatchedHeaders(dict[str, str]):
    """The ``Work.headers`` of a batch's task. It is a dict, like that of other work, so that `json.dumps` accepts it.

    A hook may first read a header when its call has already started. If the call's tasks differ in that header, the
    read raises `Retry` instead of returning one task's value, and the next calls are split.
    """

    #: None once the work has failed or ended. A hook that only reports an error must not shrink later batches.
    reads: HeaderReads | None = None
    #: The headers of all tasks in the call that runs inside this hook.
    peers: Sequence[Mapping[str, str]] = ()
    #: Why the call must be repeated, or ''.
    conflict = ""

    def __init__(self, headers: Any = (), reads: HeaderReads | None = None) -> None:
        super().__init__(headers)
        self.reads = reads
        self._agreed: set[str | None] = set()

    def note(self, name: str | None) -> None:
        if (reads := self.reads) is None:
            return
        reads.add(name)
        if self.peers and name not in self._agreed:
            names = {name if name in reads.names else None}
            if len({_selected(headers, names) for headers in self.peers}) > 1:
                self.conflict = f"a hook read {_described(name)}, in which the tasks of its batch differ"
                self._check()
            self._agreed.add(name)

    def checked(self, function: Callable[..., Any], *args: Any) -> Any:
        """Call ``function``. Raise `Retry` if a read has raised it, because user code may have caught that."""
        try:
            self._check()
            result = function(*args)
            self._check()
        except BaseException:
            self.reads = None
            raise
        return result

    def _check(self) -> None:
        if self.conflict:
            raise Retry(reason=self.conflict)

    def __reduce__(self) -> tuple[Any, ...]:
        return dict, (self.copy(),)

    __getitem__, __contains__ = _reading(dict.__getitem__, one=True), _reading(dict.__contains__, one=True)
    get, pop = _reading(dict.get, one=True), _reading(dict.pop, one=True)
    setdefault = _reading(dict.setdefault, one=True)
    # With its own `__iter__`, a dict is copied, merged and unpacked through `keys`.
    __iter__, __reversed__, __repr__ = _reading(dict.__iter__), _reading(dict.__reversed__), _reading(dict.__repr__)
    keys, values, items = _reading(dict.keys), _reading(dict.values), _reading(dict.items)
    __eq__, __ne__, popitem = _reading(dict.__eq__), _reading(dict.__ne__), _reading(dict.popitem)
