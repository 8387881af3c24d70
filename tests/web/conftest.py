"""Fixtures for the console tests: a mesh on a real server, running agents and a logged-in browser."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from functools import partial

import jinja2
import pytest

from streammesh import Mesh
from streammesh.web.access import Access
from streammesh.web.application import application_of
from streammesh.web.console import Console
from tests.web.browser import Browser


@pytest.fixture(scope="package", autouse=True)
def _compile_templates_once(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    cache = jinja2.FileSystemBytecodeCache(str(tmp_path_factory.mktemp("templates")))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("streammesh.web.console.Environment", partial(jinja2.Environment, bytecode_cache=cache))
        yield


@pytest.fixture
def access() -> Access:
    return Access("a-token-of-the-tests")


@pytest.fixture
async def browser(mesh: Mesh, access: Access) -> AsyncIterator[Browser]:
    """A browser that is logged in as ada through a one-time link."""
    console = Console(mesh, access)
    browser = Browser(application_of(console))
    await browser.get(f"/login?code={access.code('ada')}")
    yield browser
    await console.close()
