"""An agent's card in the A2A format: the JSON of an AgentCard, made from the data of the registry.

The agent is reached through the mesh, not by HTTP. Its only interface therefore has a custom scheme and binding,
and the card claims none of the optional A2A abilities (streaming, push notifications).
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
    """The version and metadata of one capability of one agent, for those who choose among agents.
    Queues do not use them."""

    version: int = 1
    metadata: Mapping[str, str] = field(default_factory=dict, hash=False)

    def fits(self, version: int | None, metadata: Mapping[str, str] | None) -> bool:
        """Whether it has that version (None: any) and at least that metadata."""
        return (version is None or version == self.version) and (metadata or {}).items() <= self.metadata.items()

    def tags(self) -> list[str]:
        """As words: 'version: 2', 'lang: de'."""
        version = [f"version: {self.version}"] if self.version != 1 else []
        return version + [f"{name}: {value}" for name, value in sorted(self.metadata.items())]


def write_skills(skills: Iterable[tuple[str, Skill]]) -> str:
    """The text for the registry: JSON of the skills that are not plain version 1, '' when all are."""
    said = {
        name: {"version": skill.version, **({"metadata": dict(skill.metadata)} if skill.metadata else {})}
        for name, skill in skills
        if skill != Skill()
    }
    return codec.encode(said, what="skills", sort=True).decode() if said else ""


def read_skills(text: str) -> dict[str, Skill]:
    """The skills in a text of `write_skills`; anything unreadable in it counts as missing."""
    if not text:
        return {}
    try:
        said = codec.decode_object(text)
        return {
            name: Skill(
                int(one.get("version", 1)), {str(key): str(value) for key, value in one.get("metadata", {}).items()}
            )
            for name, one in said.items()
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
    """The card of the agent ``id``; ``skills`` are its capabilities, each with the fields of its hash (description,
    takes).

    ``said`` are the agent's own skills: versions and metadata become tags. Workflows are skills too. A2A requires at
    least one skill, so an agent with neither lists the message types that it handles.

    Agents have no version of their own: it is always "1".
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
