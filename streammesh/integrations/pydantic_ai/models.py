"""Looks at the provider models behind wrappers and fallback chains."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from pydantic_ai.models import ModelRequestContext
from pydantic_ai.models.fallback import FallbackModel
from pydantic_ai.models.wrapper import WrapperModel

from streammesh.integrations.pydantic_ai.private_api import can_turn_off_retries


def _provider_models(model: Any) -> Iterator[Any]:
    if isinstance(model, WrapperModel):
        yield from _provider_models(model.wrapped)
    elif isinstance(model, FallbackModel):
        yield from (inner for member in model.models for inner in _provider_models(member))
    else:
        yield model


def api_keys(model: Any) -> list[str]:
    """Return the API keys of the model's clients, as far as they reveal them."""
    keys = [getattr(getattr(inner, "client", None), "api_key", None) for inner in _provider_models(model)]
    return [key for key in keys if isinstance(key, str)]


def turn_off_client_retries(request: ModelRequestContext) -> None:
    """Make the provider's client send the request once, unless the application has set ``max_retries``."""
    models = _provider_models(request.model)
    if all(can_turn_off_retries(model) and "max_retries" not in (model.settings or {}) for model in models):
        request.model_settings = {"max_retries": 0, **(request.model_settings or {})}
