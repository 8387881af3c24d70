"""The former import path of `streammesh.testing.MeshClock`."""

from typing import Any

from streammesh.deprecated import renamed_attribute


def __getattr__(name: str) -> Any:
    return renamed_attribute(__name__, name)
