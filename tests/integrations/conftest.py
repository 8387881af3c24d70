"""Fixtures for the LLM adapters. The frameworks take seconds to import, so they are not imported during collection."""

import gc
import warnings
from importlib import import_module

import pytest

pytest.register_assert_rewrite("tests.integrations.both_ways")


@pytest.fixture
def dropped_runs():
    """A run is freed without running its code, so its in-memory streams and databases are never closed."""
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Unclosed <MemoryObject|unclosed database", ResourceWarning)
        yield
        gc.collect()
    # Otherwise the next collection would scan the frameworks' modules again, which takes longer than most tests.
    gc.freeze()


@pytest.fixture
def apps(dropped_runs):
    return import_module("tests.integrations.pydantic_ai_apps")


@pytest.fixture
def kit(dropped_runs):
    module = import_module("tests.integrations.openai_support")
    module.ran.clear()
    return module


@pytest.fixture
def sdk(kit):
    return kit.agents


@pytest.fixture
def short_backoff(monkeypatch):
    monkeypatch.setattr("streammesh.integrations.llm.retries.FIRST_RETRY_DELAY_S", 0.001)


@pytest.fixture(params=[False, True], ids=["live", "replayed"])
def replayed(request, mesh):
    """Runs a test twice. The second time, its agents replay each run after every step."""
    mesh.testing_hooks.replays_every_step = request.param
    return request.param


@pytest.fixture(params=["pydantic_ai", "openai_agents", "langgraph"])
def framework(request, dropped_runs):
    return import_module("tests.integrations.frameworks").FRAMEWORKS[request.param]()
