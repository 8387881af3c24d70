"""The streammesh versions that live agents run, and the `doctor` check for mixed versions."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable

from streammesh._version import VERSION
from streammesh.inspection.doctor.server_checks import Finding
from streammesh.registry.agent_info import AgentInfo

#: Shown for an agent whose card has no version. Every release since 0.4.0 reports one.
UNREPORTED = "<0.4"
#: How many agents of one version a finding names.
MAX_NAMED = 10


def version_of(agent: AgentInfo) -> str:
    """Return the version to display. ``agent`` must have its complete card."""
    return agent.fields.get("version") or UNREPORTED


def examine_versions(agents: Iterable[AgentInfo]) -> list[Finding]:
    """Name the agents whose version differs from this process's. That is normal during an upgrade, so it is a note."""
    ids: defaultdict[str, list[str]] = defaultdict(list)
    for agent in agents:
        ids[version_of(agent)].append(agent.id)
    if set(ids) == {VERSION}:
        return [Finding("versions", "ok", f"all agents run streammesh {VERSION}")]
    return [_mismatch(version, sorted(ids[version])) for version in sorted(ids) if version != VERSION]


def _mismatch(version: str, ids: list[str]) -> Finding:
    names = ", ".join(ids[:MAX_NAMED]) + (f" and {len(ids) - MAX_NAMED} more" if len(ids) > MAX_NAMED else "")
    release = "a release before 0.4.0 (no version reported)" if version == UNREPORTED else f"streammesh {version}"
    text = f"{names} {'runs' if len(ids) == 1 else 'run'} {release}, but this client is {VERSION}"
    if version == UNREPORTED or version.startswith(("0.4.", "0.5.", "0.6.", "0.7.")):
        cure = "stop all agents and clients of 0.7 and earlier, or upgrade them to 0.8 before you run this release"
        return Finding("versions", "note", f"{text} and can share a mesh only with 0.8 or later", cure)
    return Finding("versions", "note", text, "upgrade all agents and clients before you use a new release's features")
