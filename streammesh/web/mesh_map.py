"""Lays out the map of a mesh: one card for all agents with the same name, and one arrow for each kind of call."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field

from streammesh.inspection.recent_calls import Call, Traffic
from streammesh.inspection.runs.run_listing import offered_by
from streammesh.registry.agent_info import AgentInfo, queues_of
from streammesh.wire.roles import is_role_capability, role_parts

#: Lengths are in SVG units.
CARD_WIDTH, CLIENTS_WIDTH, COLUMN_GAP, ROW_GAP, MARGIN = 204, 84, 76, 18, 18
HEADER, ROW, CELL = 52, 22, 15
CELLS_PER_LINE = 12
#: The approximate width of a character in a row and in a title, and the room for the margins and a note.
ROW_CHAR, TITLE_CHAR, BESIDE_TEXT = 7, 9, 92
#: The number of columns of agents, and the maximum number of cards, of cells and rows per card, and of arrows.
COLUMNS, MAX_CARDS, MAX_CELLS, MAX_ROWS, MAX_ARROWS = 3, 60, 60, 8, 150

#: A capability or `workflow[@version]`, and whether it is a workflow.
Offer = tuple[str, bool]


@dataclass(slots=True)
class MapCard:
    """The agents with one name. An absent role's card has no agents, and the card for clients also has no name."""

    name: str
    agents: Sequence[AgentInfo] = ()
    offers: Sequence[Offer] = ()
    hidden_offers: int = 0
    x: int = MARGIN
    y: int = MARGIN
    width: int = CLIENTS_WIDTH

    @property
    def roles(self) -> dict[str, str]:
        """The label of each role's capability, such as `legal votes deal`. These labels are never shortened."""
        return {name: " ".join(parts) for name, _ in self.offers if (parts := role_parts(name))}

    @property
    def needed_width(self) -> int:
        if not self.roles:
            return CARD_WIDTH
        longest = max(map(len, self.roles.values()))
        return max(CARD_WIDTH, BESIDE_TEXT + max(ROW_CHAR * longest, TITLE_CHAR * len(self.name)))

    @property
    def cells(self) -> list[tuple[AgentInfo, int, int]]:
        """Each agent with the position of its cell on the card."""
        return [
            (agent, 12 + n % CELLS_PER_LINE * CELL, HEADER - 6 + n // CELLS_PER_LINE * CELL)
            for n, agent in enumerate(self.agents[:MAX_CELLS] if len(self.agents) > 1 else ())
        ]

    def row_y(self, row: int) -> int:
        """Return the distance from the top of the card to the middle of a row."""
        return HEADER + math.ceil(len(self.cells) / CELLS_PER_LINE) * CELL + row * ROW + ROW // 2 - 4

    @property
    def height(self) -> int:
        return self.row_y(len(self.offers) + bool(self.hidden_offers)) - 3 if self.name else 38

    def port(self, offer: Offer) -> int:
        """Return the height at which an arrow meets the offer's row, or else the card's title."""
        return self.y + (self.row_y(self.offers.index(offer)) if offer in self.offers else 19)


@dataclass(frozen=True, slots=True)
class Arrow:
    """An SVG path for a call. Its `width` grows with the traffic."""

    call: Call
    traffic: Traffic
    path: str
    width: float


@dataclass(frozen=True, slots=True)
class MeshMap:
    """The cards and arrows, busiest arrow first. `hidden` counts the agent names that did not fit."""

    cards: Sequence[MapCard] = field(default_factory=list)
    arrows: Sequence[Arrow] = field(default_factory=list)
    width: int = 0
    height: int = 0
    hidden: int = 0


def mesh_map(agents: Sequence[AgentInfo], calls: Mapping[Call, Traffic], absent: Collection[str] = ()) -> MeshMap:
    """Place callers to the left of the agents that they call, and agents without recent calls below them.

    `absent` are the capabilities of the roles that are asked but have no agent.
    """
    by_name: defaultdict[str, list[AgentInfo]] = defaultdict(list)
    for agent in sorted(agents, key=lambda agent: (agent.name or agent.id, agent.epoch)):
        by_name[agent.name or agent.id].append(agent)
    missing = {role_parts(capability)[0] for capability in absent}
    active = {name for call in calls for name in (call.caller, call.agent)} | missing
    every_name = [*by_name, *sorted(missing - by_name.keys())]
    names = sorted(every_name, key=lambda name: name not in active)[:MAX_CARDS]
    cards = {name: _card(name, by_name[name], calls, absent) for name in names}
    card_width = max((card.needed_width for card in cards.values()), default=CARD_WIDTH)
    drawn = [call for call in calls if call.agent in cards and (not call.caller or call.caller in cards)]
    drawn = sorted(drawn, key=lambda call: -calls[call].per_minute)[:MAX_ARROWS]
    if any(not call.caller for call in drawn):
        cards[""] = MapCard("")
    left = MARGIN + (CLIENTS_WIDTH + COLUMN_GAP if "" in cards else 0)
    columns = _columns(drawn)
    bottoms = [MARGIN] * COLUMNS

    def place(card: MapCard, column: int) -> None:
        card.x, card.y, card.width = left + column * (card_width + COLUMN_GAP), bottoms[column], card_width
        bottoms[column] += card.height + ROW_GAP

    for column in range(COLUMNS):
        # Keeping each card near its callers reduces crossings.
        members = [name for name in names if columns.get(name) == column]
        for name in sorted(
            members,
            key=lambda name: (
                min(cards[call.caller].y for call in drawn if call.agent == name)
                if column and any(call.agent == name for call in drawn)
                else 0
            ),
        ):
            place(cards[name], column)
    bottoms[:] = [max(bottoms)] * COLUMNS
    for name in names:
        if name not in columns:
            place(cards[name], bottoms.index(min(bottoms)))
    arrows = [_arrow(call, calls[call], cards[call.caller], cards[call.agent]) for call in drawn]
    width = max((card.x + card.width for card in cards.values()), default=0) + COLUMN_GAP // 2 + 8
    return MeshMap(list(cards.values()), arrows, width, max(bottoms) - ROW_GAP + MARGIN, len(every_name) - len(names))


def _card(name: str, agents: Sequence[AgentInfo], calls: Mapping[Call, Traffic], absent: Collection[str]) -> MapCard:
    offers = sorted({(workflow, True) for agent in agents for workflow in offered_by(agent)})
    offers += sorted({(capability, False) for agent in agents for capability in queues_of(agent)})
    unserved = [(capability, False) for capability in absent if role_parts(capability)[0] == name]
    offers += unserved
    used = {*unserved, *((call.target, call.is_run) for call in calls if call.agent == name)}
    used |= {(call.workflow, True) for call in calls if call.caller == name}
    shown = sorted(offers, key=lambda offer: offer not in used)[:MAX_ROWS]
    # One agent can include a whole panel.
    shown += [offer for offer in offers if offer in used and is_role_capability(offer[0])][:MAX_CELLS]
    rows = [offer for offer in offers if offer in shown]
    return MapCard(name, agents, rows, len(offers) - len(rows))


def _columns(calls: Sequence[Call]) -> dict[str, int]:
    """Give each agent in `calls` a column, by its distance from the agents that no other agent calls."""
    callees: defaultdict[str, set[str]] = defaultdict(set)
    for call in calls:
        if call.caller not in ("", call.agent):
            callees[call.caller].add(call.agent)
    called = set[str]().union(*callees.values())
    from_clients = {call.agent for call in calls if not call.caller}
    names = {name for call in calls for name in (call.caller, call.agent) if name}
    columns: dict[str, int] = {}
    # Agents that call each other in a cycle have no such starting point, so one of them becomes it.
    cycles = sorted(called, key=lambda name: (name not in from_clients, name))
    for roots in (names - called, *({name} for name in cycles)):
        level, depth = roots - columns.keys(), 0
        while level:
            columns |= dict.fromkeys(level, min(depth, COLUMNS - 1))
            level, depth = {name for caller in level for name in callees[caller]} - columns.keys(), depth + 1
    return columns


def _arrow(call: Call, traffic: Traffic, source: MapCard, target: MapCard) -> Arrow:
    y1, y2 = source.port((call.workflow, True)), target.port((call.target, call.is_run))
    if target.x > source.x:
        x1, x2 = source.x + source.width, target.x
        bends = x1 + COLUMN_GAP // 2, x2 - COLUMN_GAP // 2
    elif target.x < source.x:
        x1, x2 = source.x, target.x + target.width
        bends = x1 - COLUMN_GAP // 2, x2 + COLUMN_GAP // 2
    else:
        x1 = x2 = source.x + source.width
        bends = (x1 + min(COLUMN_GAP * 2 // 3, 24 + abs(y2 - y1) // 4),) * 2
        # A workflow that starts itself needs a visible loop.
        y1 -= 8 * (y1 == y2)
    width = round(min(3.5, 1 + 0.6 * math.log10(1 + traffic.per_minute)), 1)
    # The line stops short of the card, to leave room for the arrowhead.
    x2 += 7 if bends[1] > x2 else -7
    return Arrow(call, traffic, f"M{x1} {y1}C{bends[0]} {y1} {bends[1]} {y2} {x2} {y2}", width)
