"""The gateway's A2A agent card."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

from a2a.types import a2a_pb2 as a2a
from starlette.requests import Request

import streammesh
from streammesh.gateway.callers import caller_of
from streammesh.gateway.catalog import Exposed

if TYPE_CHECKING:
    from streammesh.gateway.application import Gateway

_MODES = ("application/json", "text/plain")
_INTERFACES = (("JSONRPC", "1.0"), ("HTTP+JSON", "1.0"), ("JSONRPC", "0.3"))
#: A2A requires at least one skill.
_NO_SKILL = a2a.AgentSkill(
    id="private", name="private", description="Authenticate and get the extended card to see the skills.", tags=["none"]
)


async def card_for(gateway: Gateway, request: Request, *, push: bool) -> a2a.AgentCard:
    """Build the card with the skills that the request's caller may see. Below ``/a2a/<skill>``, list only that skill.

    A hidden and an unknown skill give the same card, so the card does not reveal which names exist.
    """
    name = request.path_params.get("skill")
    offers = [offer for offer in await gateway.calls.offers(caller_of(request)) if name in (None, offer.name)]
    url = f"{gateway.base_url(request)}/a2a" + (f"/{name}" if name else "")
    bearer = a2a.SecurityScheme(http_auth_security_scheme=a2a.HTTPAuthSecurityScheme(scheme="Bearer"))
    schemes = {"bearer": bearer}
    if server := gateway.resource_server:
        issuer = a2a.OpenIdConnectSecurityScheme(open_id_connect_url=server.keys.metadata_url)
        schemes = {"oauth": a2a.SecurityScheme(open_id_connect_security_scheme=issuer), **schemes}
    return a2a.AgentCard(
        name=name or gateway.name,
        description=(offers[0].description if name and offers else "") or gateway.description,
        version=streammesh.__version__,
        supported_interfaces=[
            a2a.AgentInterface(url=url, protocol_binding=binding, protocol_version=version)
            for binding, version in _INTERFACES
        ],
        capabilities=a2a.AgentCapabilities(streaming=True, push_notifications=push, extended_agent_card=True),
        security_schemes=schemes,
        security_requirements=[a2a.SecurityRequirement(schemes={scheme: a2a.StringList()}) for scheme in schemes],
        default_input_modes=_MODES,
        default_output_modes=_MODES,
        skills=[_skill(offer) for offer in offers] or [_NO_SKILL],
    )


def _skill(offer: Exposed) -> a2a.AgentSkill:
    # A skill has no field for a schema.
    description = f"{offer.description}\n\nInput (JSON Schema): {json.dumps(offer.input)}".lstrip()
    return a2a.AgentSkill(id=offer.name, name=offer.name, description=description, tags=[offer.kind])
