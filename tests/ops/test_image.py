"""The image of ops/Dockerfile has the packages that the shipped commands import."""

from __future__ import annotations

import re
import subprocess
import sys
import tomllib
from importlib.metadata import packages_distributions
from pathlib import Path

import pytest
import yaml

ROOT = Path(__file__).resolve().parents[2]

#: Imports the modules in argv[2:], as if the top-level packages in argv[1] were not installed.
IMPORT = """
import importlib, sys
sys.modules.update(dict.fromkeys(sys.argv[1].split()))
for name in sys.argv[2:]:
    importlib.import_module(name)
"""
#: The modules that each subcommand imports when it starts.
MODULES = {
    "agent": ["streammesh.cli.commands.agent", "streammesh.agent.process"],
    "web": ["streammesh.cli.commands.web", "streammesh.web.application", "streammesh.web.server"],
    "serve": ["streammesh.cli.commands.serve", *(f"streammesh.gateway.{name}" for name in ("http", "mcp", "a2a"))],
}


def shipped_commands() -> list[list[str]]:
    """The streammesh commands of compose.yaml and ops/kubernetes."""
    containers = list(yaml.safe_load((ROOT / "compose.yaml").read_text())["services"].values())
    # The profile `ask` has a separate image, which test_containers.py runs.
    containers = [service for service in containers if service.get("profiles") != ["ask"]]
    for path in (ROOT / "ops" / "kubernetes").glob("*.yaml"):
        for one in yaml.safe_load_all(path.read_text()):
            if one["kind"] == "Deployment":
                (container,) = one["spec"]["template"]["spec"]["containers"]
                assert "command" not in container, "it would replace the image's init process"
                containers.append({"command": container["args"]})
    return [one["command"] for one in containers if one["command"][0] == "streammesh"]


def missing_packages() -> list[str]:
    """The top-level packages of the extras that the image does not install."""
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    installed, _ = re.findall(r"pip install '\.\[([\w,]+)\]'", (ROOT / "ops" / "Dockerfile").read_text())
    names = {extra: {re.split(r"[^\w.-]", one)[0].lower() for one in needs} for extra, needs in extras.items()}
    missing = set().union(*names.values()).difference({"streammesh"}, *(names[one] for one in installed.split(",")))
    if "mcp" in installed.split(","):
        # The MCP SDK depends on Pydantic.
        missing -= {"pydantic", "pydantic_core"}
    return [module for module, owners in packages_distributions().items() if owners[0].lower() in missing]


@pytest.mark.costly
def test_the_image_can_import_every_shipped_command() -> None:
    commands = shipped_commands()
    assert {command[1] for command in commands} == set(MODULES)
    apps = {command[command.index("--app") + 1].partition(":")[0] for command in commands if "--app" in command}
    modules = [*apps, *(name for names in MODULES.values() for name in names)]
    words = [sys.executable, "-c", IMPORT, " ".join(missing_packages()), *modules]
    done = subprocess.run(words, cwd=ROOT, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr
