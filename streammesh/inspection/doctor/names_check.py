"""Finds a mesh with so many distinct names that they are probably generated, for example one per customer."""

from __future__ import annotations

from streammesh.inspection.doctor.server_checks import Finding

#: Each name keeps its own keys and metric series.
MAX_NAMES = 1000


def examine_names(capabilities: int, workflows: int) -> list[Finding]:
    """Report if these numbers of distinct names add up to more than `MAX_NAMES`."""
    text = f"about {capabilities} capabilities and {workflows} workflows, each with its own keys and metric series"
    cure = f"use at most {MAX_NAMES} names; put what varies, such as a customer, in the payload, a header or key="
    return [Finding("names", "note", text, cure)] if capabilities + workflows > MAX_NAMES else []
