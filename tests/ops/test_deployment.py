"""The example files in docs/operations/deployment.md are valid, and so are their commands."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.docs.test_pages import ROOT, Page, known

FILES = {
    block.text.partition("\n")[0].removeprefix("# "): block.text
    for block in Page(ROOT / "docs" / "operations" / "deployment.md").blocks
    if block.kind == "text" and block.text.startswith("# ")
}
UNIT = FILES["/etc/systemd/system/library.service"]


def seconds(option: str, words: list[str]) -> int:
    return int(words[words.index(option) + 1])


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="needs systemd-analyze (apt-get install systemd)")
def test_systemd_accepts_the_unit(tmp_path: Path) -> None:
    """Here another program stands for that of the page, and another user."""
    path = tmp_path / "library.service"
    text = re.sub(r"ExecStart=\S+", f"ExecStart={sys.executable}", UNIT)
    path.write_text(text.replace("User=library", "User=root"))
    verify = ["systemd-analyze", "verify", "--man=no", str(path)]
    done = subprocess.run(verify, capture_output=True, text=True, timeout=60, check=False)
    assert [line for line in done.stderr.splitlines() if "library.service" in line] == []
    path.write_text(f"{text}\n[Service]\nKillMod=mixed\n")
    done = subprocess.run(verify, capture_output=True, text=True, timeout=60, check=False)
    assert "KillMod" in done.stderr


def test_stop_timeouts_exceed_the_agent_grace_period() -> None:
    (start,) = re.findall(r"ExecStart=(.+)", UNIT)
    assert known(shlex.split(start)[1:]) == ""
    (stop,) = re.findall(r"TimeoutStopSec=(\d+)", UNIT)
    assert int(stop) > seconds("--grace", shlex.split(start))
    assert "KillMode=mixed" in UNIT

    deployment: dict[str, Any] = yaml.safe_load(FILES["library.yaml"])
    pod = deployment["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    assert deployment["spec"]["selector"]["matchLabels"] == deployment["spec"]["template"]["metadata"]["labels"]
    assert known(container["args"][1:]) == ""
    assert pod["terminationGracePeriodSeconds"] > seconds("--grace", container["args"])
    probe = container["readinessProbe"]["exec"]["command"]
    assert probe[-1] == container["args"][-1]
    assert probe[:-1] == ["python", "-m", "streammesh.health"]

    assert "command" not in container
    assert 'ENTRYPOINT ["dumb-init", "--single-child"' in FILES["Dockerfile"]
    (command,) = re.findall(r"CMD (\[.+\])", FILES["Dockerfile"])
    assert known(yaml.safe_load(command)[1:]) == ""


def test_url_is_read_from_systemd_credentials(tmp_path: Path, url: str) -> None:
    """systemd puts them into a folder, which is %d."""
    (name,) = re.findall(r"LoadCredential=([\w-]+):", UNIT)
    (variable, value) = re.findall(r"Environment=(\w+)=(\S+)", UNIT)[0]
    (tmp_path / name).write_text(f"{url}\n")
    done = subprocess.run(
        [sys.executable, "-m", "streammesh", "info"],
        env=os.environ | {"PYTHONPATH": str(ROOT), variable: value.replace("%d", str(tmp_path))},
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert (done.returncode, url.rpartition("/")[0].partition("//")[2] in done.stdout) == (0, True), done
