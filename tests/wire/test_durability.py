"""Named durability levels, and the commands that wait for them."""

from __future__ import annotations

import pytest

from streammesh.errors import ConfigError
from streammesh.wire.durability import Durability


@pytest.mark.parametrize(
    ("name", "command", "enough", "too_little"),
    [
        ("primary", None, None, None),
        ("replica", ("WAIT", 1, 9), 1, 0),
        ("replicas:2", ("WAIT", 2, 9), 2, 1),
        ("majority:2", ("WAIT", 2, 9), 2, 1),
        ("disk", ("WAITAOF", 1, 0, 9), [1, 0], [0, 2]),
        ("disk:1", ("WAITAOF", 1, 1, 9), [1, 1], [1, 0]),
    ],
)
def test_each_durability_level_builds_the_right_wait_command_and_detects_too_few_acks(
    name: str, command: object, enough: object, too_little: object
) -> None:
    level = Durability.named(name)
    assert level.wait(9) == command
    if command:
        assert level.reached(enough)
        assert not level.reached(too_little)


@pytest.mark.parametrize("replicas", range(2, 10))
def test_a_majority_is_the_fewest_replicas_that_outnumber_the_others_with_their_primary(replicas):
    needed = Durability.named(f"majority:{replicas}").majority
    assert needed + 1 > replicas - needed >= needed - 1


@pytest.mark.parametrize(
    "name", ["majority", "", "Replica", "replicas", "replicas:0", "replicas:-1", "disks:1", 2, None]
)
def test_unknown_durability_level_error_lists_the_valid_names(name: object) -> None:
    with pytest.raises(ConfigError, match="expected 'primary', 'replica'"):
        Durability.named(name)
