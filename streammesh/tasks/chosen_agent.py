"""How a task is bound to an agent. A task for named agents runs only under those names."""

from __future__ import annotations

from collections.abc import Mapping

from streammesh.wire.reserved_entry_fields import BIDDERS


class Chosen(str):
    """The ID of an agent selected by name or strategy. Its task may move to another agent if it has no free slot."""

    __slots__ = ()


class ChosenByName(Chosen):
    """The ID of an agent selected by name. Its task moves only among the agents of that name."""

    __slots__ = ()


class Preferred(str):
    """An ID or name as the ``to`` of `Run.call`, if any agent may run the task once no agent has that name."""

    __slots__ = ()


def target_pairs(to: str, *, required: bool = True) -> tuple[str, ...]:
    """Return the record fields of a task for the agent ``to``. An ID stands for its name, which outlives a restart."""
    if type(to) is Chosen:
        return "to", to, "chosen", "1"
    name = to.rpartition(".")[0] or to
    pairs = ("to", to, "named", f"{name} required" if required else name)
    return (*pairs, "chosen", "1") if isinstance(to, Chosen) else pairs


def required_names(id: str, named: str | None, bidders: str | None) -> list[str]:
    """Return the only names under which a task may run, or [] for any. The arguments are fields of the task ``id``."""
    if named and named.endswith(" required"):
        return named.split()[:1]
    # Other tasks than an auction's can inherit the header.
    return bidders.split() if bidders and id.endswith("/work") else []


def names_in_record(id: str, fields: Mapping[str, str]) -> list[str]:
    """Return the `required_names` of a task record."""
    origin = fields.get("waiters", "").partition("forwarded=")[2].partition(" ")[0]
    return required_names(origin or id, fields.get("named"), fields.get(f"header.{BIDDERS}"))


def awaited_agent(names: list[str], capability: str) -> str:
    """Describe the agent for which a task waits."""
    return f"an agent named {' or '.join(names)} that offers {capability}"
