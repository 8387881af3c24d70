"""Finds in a workflow's source code the types with which it reads signals and updates.

A replay stops where the run waits, so it never reaches the line that will read a buffered signal.
"""

from __future__ import annotations

import ast
import glob
import inspect
from collections.abc import Callable, Iterator
from contextlib import suppress
from enum import EnumType
from fnmatch import fnmatchcase
from functools import lru_cache, partial
from types import FunctionType, ModuleType, SimpleNamespace
from typing import Any, NamedTuple

from streammesh.runs.engine.journal_records import update_signal
from streammesh.runs.step_arguments.named_objects import captured_by, is_others
from streammesh.serialization.annotations import resolved
from streammesh.serialization.value_builders import Build, shape_of

#: The most functions that are searched for one workflow. The nearest come first.
_MAX_FUNCTIONS = 300


class _SignalReader(NamedTuple):
    #: The signal's name, with * for the parts that the code computes.
    pattern: str
    #: None if the type is known only at run time.
    build: Build | None


def readers_of(workflow: Callable[..., Any], signal: str) -> list[Build | None]:
    """Return how the lines that may read ``signal`` deserialize it. None stands for an unknown type."""
    found = [
        reader
        for reader in _readers(_function_of(workflow))
        if fnmatchcase(signal, reader.pattern) and signal.startswith("update ") == reader.pattern.startswith("update ")
    ]
    return [reader.build for reader in [one for one in found if one.pattern == glob.escape(signal)] or found]


def _function_of(value: Any) -> Any:
    while isinstance(value, partial):
        value = value.func
    return inspect.unwrap(getattr(value, "__func__", value))


@lru_cache(256)
def _readers(workflow: Any) -> list[_SignalReader]:
    """Search the workflow, and the functions and classes that its code names."""
    functions, readers = [workflow], list[_SignalReader]()
    for function in functions:
        source = _FunctionSource(function)
        readers += source.readers()
        for other in source.functions():
            if other not in functions and len(functions) < _MAX_FUNCTIONS:
                functions.append(other)
    return readers


class _FunctionSource:
    """The syntax tree of one function. It is empty if the source is unavailable."""

    def __init__(self, function: Any) -> None:
        self._nodes: list[ast.AST] = []
        self._scope: dict[str, Any] = {}
        with suppress(OSError, TypeError, SyntaxError, AttributeError):
            text = inspect.getsource(function)
            self._scope = {**function.__globals__, **dict(captured_by(function))}
            self._nodes = [*ast.walk(ast.parse(f"if 1:\n{text}" if text[0].isspace() else text))]
        self._variables = {node.id for node in self._nodes if type(node) is ast.Name and type(node.ctx) is ast.Store}
        #: The names that have a value only at run time.
        self._locals = self._variables | {node.arg for node in self._nodes if isinstance(node, ast.arg)}
        self._locals |= {node.name for node in self._nodes if isinstance(node, ast.ClassDef)}

    def readers(self) -> Iterator[_SignalReader]:
        for node in self._nodes:
            if isinstance(node, ast.Call) and (name := _first_argument(node, "signal")) and not self._sends(node):
                types = [keyword.value for keyword in node.keywords if keyword.arg == "as_type"]
                hidden = any(keyword.arg is None for keyword in node.keywords)
                yield _SignalReader(self._pattern(name), None if hidden else self._build(types[0] if types else None))
            elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
                for name in filter(None, (_first_argument(call, "update") for call in node.decorator_list)):
                    yield _SignalReader(update_signal(self._pattern(name)), self._handler(node.args))

    def _sends(self, call: ast.Call) -> bool:
        """Return whether a call is `RunHandle.signal`, as in ``mesh.run(id).signal(…)`` or ``handle.signal(…)``."""
        receiver = ast.unparse(call.func).removesuffix(".signal")
        is_made_here = receiver.endswith(")") or receiver in self._variables
        return is_made_here and not receiver.endswith(("run", "current_run()"))

    def functions(self) -> Iterator[FunctionType]:
        """Yield the application's functions that the code names, and the methods of the classes that it names."""
        for node in self._nodes:
            value = self._named(node)
            classes = [kind for kind in value.__mro__ if is_others(kind.__module__)] if _is_class(value) else []
            for member in (value, *(member for kind in classes for member in vars(kind).values())):
                function = _function_of(member) if type(member) in (FunctionType, staticmethod, classmethod) else None
                if type(function) is FunctionType and is_others(function.__module__) and _may_read(function):
                    yield function

    def _named(self, node: ast.AST) -> Any:
        """Return the value of a global name, an attribute of a module or class, or an object's method, or else None."""
        if isinstance(node, ast.Attribute):
            owner = self._named(node.value)
            if issubclass(type(owner), EnumType):
                return owner.__members__.get(node.attr)
            if type(owner) is ModuleType or _is_class(owner):
                return vars(owner).get(node.attr)
            method = inspect.getattr_static(owner, node.attr, None)
            return method if type(method) in (FunctionType, staticmethod, classmethod) else None
        return self._scope.get(node.id) if isinstance(node, ast.Name) and node.id not in self._locals else None

    def _pattern(self, node: ast.expr) -> str:
        if isinstance(node, ast.JoinedStr):
            return "".join(map(self._pattern, node.values))
        name = node.value if isinstance(node, ast.Constant) else self._named(node)
        return glob.escape(str.__str__(name)) if isinstance(name, str) else "*"

    def _build(self, annotation: ast.expr | None) -> Build | None:
        """Return the deserializer for a type as it is written, or None if the type depends on the run."""
        if annotation is None or ast.unparse(annotation) == "None":
            return lambda value: value
        if any(isinstance(part, ast.Name) and part.id in self._locals for part in ast.walk(annotation)):
            return None
        try:
            shape = shape_of(resolved(ast.unparse(annotation), SimpleNamespace(__globals__=self._scope)))
        except Exception:
            return None
        return shape.build if shape else lambda value: value

    def _handler(self, parameters: ast.arguments) -> Build | None:
        """Return what deserializes the fields of an update, and leaves out those without a parameter."""
        builds = {one.arg: self._build(one.annotation) for one in (*parameters.args, *parameters.kwonlyargs)}
        rest = parameters.kwarg and self._build(parameters.kwarg.annotation)
        if None in builds.values() or (parameters.kwarg and not rest):
            return None
        return lambda given: {
            name: None if value is None else build(value)
            for name, value in given.items()
            if (build := builds.get(name, rest))
        }


def _may_read(function: FunctionType) -> bool:
    return inspect.iscoroutinefunction(function) or not {"signal", "update"}.isdisjoint(function.__code__.co_names)


def _is_class(value: Any) -> bool:
    return issubclass(type(value), type)


def _first_argument(node: ast.expr, method: str) -> ast.expr | None:
    """Return the ``name`` argument if ``node`` is a call such as ``run.signal(name)``."""
    if not (isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) and node.func.attr == method):
        return None
    return next(iter([*node.args, *(keyword.value for keyword in node.keywords if keyword.arg == "name")]), None)
