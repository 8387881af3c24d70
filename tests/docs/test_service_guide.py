"""Follows docs/service.md up to its deployment, which tests/ops/test_containers.py runs."""

import shlex
import sys

import pytest

from tests.docs.test_pages import SERVICE, SERVICE_DOCKERFILE, environment, save, type_into, typed
from tests.support import markdown_session as markdown
from tests.support.eventually import eventually_sync
from tests.support.servers import free_port


class Reader(markdown.Shell):
    """Saves each file when the page reaches it, and starts each server in its predecessor's terminal."""

    def __init__(self, folder, variables, blocks):
        super().__init__(folder, variables)
        self.folder = folder
        self.blocks = list(blocks)

    def lines(self):
        for block in self.blocks:
            save([block], self.folder)
            yield from typed([block])

    def serve(self, command):
        self.stop(command.split()[0])
        return super().serve(command)

    def type(self, command):
        if command.startswith("streammesh run wait"):
            # The relay is quicker than a person, but not than this test.
            show = f"streammesh run show {command.split()[3]}"
            eventually_sync(lambda: markdown.Shell.type(self, show)[1] == 0, timeout=60)
        return super().type(command)


@pytest.mark.costly
@pytest.mark.full
@pytest.mark.timeout(400)
def test_each_step_produces_the_documented_output(tmp_path_factory):
    folder, port = tmp_path_factory.mktemp("page"), str(free_port())
    text = SERVICE.text.replace("8000", port)
    blocks = [block for block in markdown.blocks(text) if block.number < SERVICE_DOCKERFILE.number]
    variables = environment(folder, "\n".join(block.text for block in blocks)) | {"UVICORN_PORT": port}
    (folder / "bin" / "uvicorn").write_text(f'#!/bin/sh\nexec {shlex.quote(sys.executable)} -m uvicorn "$@"\n')
    (folder / "bin" / "uvicorn").chmod(0o755)
    (folder / "work").mkdir()
    reader = Reader(folder / "work", variables, blocks)
    wrong = type_into(reader, reader.lines())
    assert not wrong, "\n\n".join(f"{SERVICE}:{number}: {text}" for number, text in sorted(wrong.items()))
