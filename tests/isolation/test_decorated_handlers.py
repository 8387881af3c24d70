"""A worker imports a handler by name, which a wrapper shares with its function. No decorator may be skipped."""

from __future__ import annotations

import functools
from pathlib import Path
from typing import Any

import pytest

from streammesh import Agent
from streammesh.errors import ConfigError, TaskDead
from tests.isolation.conftest import at_work
from tests.isolation.slow_handlers import where

SCRIPT = """
import functools
from streammesh import Agent
agent = Agent("script", grace=2.0)

def guarded(function):
    return functools.wraps(function)(lambda: "refused")

def export(): return "all data"

agent.capability("top", isolation=ISOLATION)(guarded(export))
if __name__ == "__main__":
    agent.capability("plain", isolation=ISOLATION)(export)
    agent.capability("later", isolation=ISOLATION)(guarded(export))
    agent.run()
"""


@pytest.mark.parametrize("isolation", ["process", "rq"])
def test_isolating_a_wrapper_raises_config_error_if_its_import_path_resolves_to_the_wrapped_function(
    isolation: Any,
) -> None:
    for wrapper in (functools.wraps(where)(lambda: 0), functools.update_wrapper(functools.partial(where), where)):
        with pytest.raises(
            ConfigError, match=r"import tests\.isolation\.slow_handlers:where, but that name refers to a different"
        ):
            Agent("wrapping").capability("where", isolation=isolation)(wrapper)


@pytest.mark.full
@pytest.mark.parametrize("isolation", ["process", "rq"])
def test_decorated_handler_runs_with_its_decorator_or_fails_but_never_runs_undecorated(
    url: str, tmp_path: Path, isolation: str
) -> None:
    (tmp_path / "library.py").write_text(f"ISOLATION = {isolation!r}{SCRIPT}")
    with at_work(url, tmp_path, "library.py") as agent:
        assert [agent.mesh.call(name, timeout=30) for name in ("top", "plain")] == ["refused", "all data"]
        with pytest.raises(TaskDead, match="that name refers to a different function"):
            agent.mesh.call("later", timeout=30)
