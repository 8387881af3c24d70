"""Finds the route of a request, with or without a trailing slash and the public URL's path prefix."""

from __future__ import annotations

from collections.abc import Iterable

from starlette.routing import BaseRoute, Route
from starlette.types import Scope


def path_of(scope: Scope) -> str:
    """Return the request's path below the gateway's mount point."""
    return _below(scope.get("root_path", "").rstrip("/"), scope["path"])


def _below(prefix: str, path: str) -> str:
    return path.removeprefix(prefix) if f"{path}/".startswith(f"{prefix}/") else path


def routed(scope: Scope, prefix: str, routes: Iterable[BaseRoute]) -> tuple[Scope, str]:
    """Return the scope with the path that a route expects, and that route's template or ``other``.

    A proxy may keep or strip ``prefix``. Nothing is redirected, because many clients do not repeat a POST.
    """
    sent = path_of(scope).removesuffix("/")
    # A path can start with the prefix although the proxy has stripped it, as in /mcp/mcp.
    for path in dict.fromkeys((_below(prefix, sent), sent)):
        for route in routes:
            if isinstance(route, Route) and route.path_regex.match(path):
                root = scope.get("root_path", "").rstrip("/")
                return {**scope, "root_path": root, "path": root + path}, route.path
    return dict(scope), "other"
