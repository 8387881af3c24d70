"""`mesh.pause` holds a capability's tasks, so it rejects a name that has only runs."""

import pytest

from streammesh.errors import ConfigError


@pytest.mark.parametrize("mesh", [1, 4], indirect=True)
@pytest.mark.leaves_work
async def test_only_a_name_that_is_just_a_workflow_is_rejected(mesh):
    for n in range(4):
        await mesh.start(f"report-{n}", {}, id=f"run-{n}", version=n + 1)
        with pytest.raises(ConfigError, match=f"run pause --workflow report-{n}"):
            await mesh.pause(f"report-{n}")
        await mesh.enqueue(f"report-{n}", id=f"task-{n}")
        assert await mesh.pause(f"report-{n}")
    assert await mesh.pause("not-deployed-yet")
