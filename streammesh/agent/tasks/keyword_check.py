"""Rejects a task whose caller passed one of the handler's parameters as an option. See `wire.keyword_options`."""

from __future__ import annotations

from collections.abc import Collection

from streammesh.agent.claiming.claimed_entry import TaskClaim
from streammesh.auctions.bid import OPTIONS as AUCTION_KEYWORDS
from streammesh.client.mesh import Mesh
from streammesh.wire.keyword_options import KEYWORDS_FIELD, check_keywords
from streammesh.wire.task_options import CALL_KEYWORDS, RUN_CALL_KEYWORDS

#: The names that some call takes as options among keyword fields.
OPTION_NAMES = frozenset((*CALL_KEYWORDS, *RUN_CALL_KEYWORDS, *AUCTION_KEYWORDS))


async def check_task_keywords(mesh: Mesh, claim: TaskClaim, parameters: Collection[str]) -> None:
    """Raise InvalidPayload if the payload lacks one of the ``parameters``, because it became an option.

    Reads the task record only if that is possible, and then raises the errors of the store too.
    """
    if missing := OPTION_NAMES.intersection(parameters).difference(claim.payload):
        keywords = await mesh.store.command("HGET", mesh.keys.task(claim.original(mesh.keys)), KEYWORDS_FIELD)
        check_keywords(keywords or "", missing, claim.capability)
