"""Conversion of registry data to an A2A AgentCard.

Agents are reached through the mesh and not over HTTP, so the card declares a custom scheme and binding. It does not
claim the optional A2A features (streaming and push notifications).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

from streammesh.errors import PayloadError
from streammesh.serialization import codec

#: The version of the A2A specification whose fields are used.
PROTOCOL = "1.0"
#: A2A identifies a custom protocol binding by a URI.
BINDING = "streammesh:binding/v1"


@dataclass(frozen=True, slots=True)
class Skill:
    """The version and metadata of an agent's capability. They affect agent selection, but not queues."""

    version: int = 1
    metadata: Mapping[str, str] = field(default_factory=dict, hash=False)

    def fits(self, version: int | None, metadata: Mapping[str, str] | None) -> bool:
        """Return whether the version matches (None matches any) and ``metadata`` is a subset of this skill's."""
        return (version is None or version == self.version) and (metadata or {}).items() <= self.metadata.items()

    def tags(self) -> list[str]:
        """Return tags such as 'version: 2' and 'lang: de'."""
        version = [f"version: {self.version}"] if self.version != 1 else []
        return version + [f"{name}: {value}" for name, value in sorted(self.metadata.items())]


def write_skills(skills: Iterable[tuple[str, Skill]]) -> str:
    """Encode the non-default skills as JSON for the registry. Return '' if there are none."""
    encoded = {
        name: {"version": skill.version, **({"metadata": dict(skill.metadata)} if skill.metadata else {})}
        for name, skill in skills
        if skill != Skill()
    }
    return codec.encode(encoded, what="skills", sort=True).decode() if encoded else ""


def read_skills(text: str) -> dict[str, Skill]:
    """Decode the output of `write_skills`. Malformed input gives an empty dict."""
    if not text:
        return {}
    try:
        decoded = codec.decode_object(text)
        return {
            name: Skill(
                int(entry.get("version", 1)), {str(key): str(value) for key, value in entry.get("metadata", {}).items()}
            )
            for name, entry in decoded.items()
        }
    except (PayloadError, AttributeError, TypeError, ValueError):
        return {}


def agent_card(
    namespace: str,
    id: str,
    name: str,
    skills: Iterable[tuple[str, Mapping[str, str]]],
    said: Mapping[str, Skill] | None = None,
    workflows: Iterable[str] = (),
    message_types: Iterable[str] = (),
) -> dict[str, Any]:
    """Build the AgentCard of an agent.

    ``skills`` pairs each capability with its hash fields (description and takes). ``said`` holds the agent's declared
    versions and metadata, which become tags. Workflows are also listed as skills. A2A requires at least one skill, so
    an agent with neither lists the message types that it handles.

    Agents are not versioned, so the card's version is always "1".
    """
    listed: list[dict[str, Any]] = [
        {
            "id": capability,
            "name": capability,
            "description": about.get("description") or f"Tasks of the capability {capability}.",
            "tags": [
                "streammesh",
                *([f"takes: {about['takes']}"] if about.get("takes") else []),
                *(said or {}).get(capability, Skill()).tags(),
            ],
        }
        for capability, about in skills
    ]
    listed += [_other_skill("workflow", name, f"Runs of the workflow {name}.") for name in workflows]
    listed = listed or [_other_skill("message", name, f"Messages of the type {name}.") for name in message_types]
    offers = ", ".join(skill["id"] for skill in listed)
    return {
        "name": name,
        "description": f"An agent of the streammesh mesh {namespace!r}; it offers {offers}.",
        "supportedInterfaces": [
            {"url": f"streammesh:{namespace}/{id}", "protocolBinding": BINDING, "protocolVersion": PROTOCOL}
        ],
        "version": "1",
        "capabilities": {"streaming": False, "pushNotifications": False},
        "defaultInputModes": ["application/json"],
        "defaultOutputModes": ["application/json"],
        "skills": listed,
    }


def _other_skill(kind: str, name: str, description: str) -> dict[str, Any]:
    # The prefix keeps the ID distinct from a capability of the same name.
    return {"id": f"{kind}:{name}", "name": name, "description": description, "tags": ["streammesh", kind]}
