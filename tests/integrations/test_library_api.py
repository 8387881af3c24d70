"""If a library has dropped a private or provisional name, the error gives that name and a version that works."""

import runpy
import sys
from pathlib import Path

import pytest

from streammesh.errors import ConfigError

PINS = (Path(__file__).parents[2] / "ops" / "constraints.txt").read_text().splitlines()


def suggests_a_tested_version(error):
    return str(error).rstrip("`").rpartition(" ")[2] in PINS


@pytest.mark.parametrize(
    "name",
    [
        "pydantic_ai._utils.override_now_utc",
        "pydantic_ai.durable_exec._model_error_codec",
        "pydantic_ai.models.Model._unsupported_settings",
    ],
)
def test_the_pydantic_ai_adapter_names_a_missing_private_api(name, monkeypatch):
    from streammesh.integrations.pydantic_ai import private_api

    monkeypatch.delattr(name)
    monkeypatch.setitem(sys.modules, name, None)
    with pytest.raises(ConfigError, match=f"needs {name}, which pydantic-ai-slim 2") as raised:
        runpy.run_path(private_api.__file__)
    assert suggests_a_tested_version(raised.value)


@pytest.mark.parametrize("name", ["mcp.Method", "mcp.server.Server.add_method"])
def test_the_mcp_server_names_a_missing_provisional_api(name, monkeypatch):
    from streammesh.gateway.mcp.server import ToolServer

    monkeypatch.delattr(name)
    with pytest.raises(ConfigError, match=f"needs {name}, which mcp 2") as raised:
        ToolServer(None, None)
    assert suggests_a_tested_version(raised.value)
