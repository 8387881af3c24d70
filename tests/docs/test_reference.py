"""The generated pages of docs/reference match the code, and every public name has an entry that can be linked."""

from __future__ import annotations

import inspect
import re
from collections import Counter
from importlib import import_module

import click
import pytest

from ops import api_reference
from ops.reference import PAGES, REFERENCE, renewed
from streammesh import Mesh, sync
from streammesh.cli.main import root
from tests.conventions.rules import PUBLIC_MODULES


@pytest.mark.parametrize("page", PAGES)
def test_generated_page_is_up_to_date(page: str) -> None:
    assert (REFERENCE / page).read_text(encoding="utf-8") == renewed(page), "run ./ops/reference"


@pytest.mark.parametrize("module", [name for name in PUBLIC_MODULES if name != "streammesh.errors"])
def test_every_public_module_is_in_the_api_reference(module: str) -> None:
    documented = {entry.name for entry in api_reference.entries() if entry.module == module}
    assert documented
    assert documented >= set(getattr(import_module(module), "__all__", ())) - api_reference.ERRORS


def visible_names(client: object) -> list[str]:
    return [name for name in dir(client) if not name.startswith("_")]


async def test_the_index_lists_each_documented_method_of_mesh_and_only_existing_names(mesh: Mesh) -> None:
    listed = " ".join(api_reference.MESH_NAMES.values()).split()
    assert set(re.findall(r"^### Mesh\.(\w+)$", renewed("api/client.md"), re.MULTILINE)) <= set(listed)
    assert set(listed) <= set(visible_names(mesh)), "update MESH_NAMES in ops/api_reference.py"


def test_the_docstrings_of_mesh_agree_with_the_index() -> None:
    public = inspect.getdoc(Mesh) or ""
    page = renewed("api/client.md")
    for name in " ".join(api_reference.MESH_NAMES.values()).split():
        assert f"### Mesh.{name}\n" in page or f"``{name}``" in public, f"Mesh.{name} has no description"


def test_the_index_names_the_differences_of_the_synchronous_client() -> None:
    public = set(" ".join(api_reference.MESH_NAMES.values()).split())
    assert set(visible_names(sync.Mesh.connect("memory://"))) == public - {"url", "limits", "boundaries"} | {"wait"}


@pytest.mark.parametrize("page", api_reference.SUBJECTS)
def test_no_two_headings_of_an_api_page_share_an_anchor(page: str) -> None:
    headings = re.findall(r"^##+ (.+)$", renewed(f"api/{page}"), re.MULTILINE)
    anchors = Counter(heading.lower().replace(".", "") for heading in headings)
    assert [anchor for anchor, count in anchors.items() if count > 1] == []


def test_every_option_is_named_in_the_section_of_its_command() -> None:
    page = renewed("commands.md")

    def check(command: click.Command | None, path: str) -> None:
        assert command
        context = click.Context(command)
        if isinstance(command, click.Group):
            for name in command.list_commands(context):
                check(command.get_command(context, name), f"{path} {name}")
            return
        section = page.split(f"# {path}\n")[1].partition("\n#")[0]
        for option in command.params:
            if isinstance(option, click.Option) and not option.hidden:
                assert set(option.opts) & set(re.findall(r"--[\w-]+", section)), f"{path} {option.opts}"

    check(root, "streammesh")


def test_a_function_keeps_a_parameter_named_cls() -> None:
    assert "treat_as(cls: " in renewed("api/workflows.md")
