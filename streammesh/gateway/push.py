"""Push notifications: a gateway registers them, and agents deliver them as tasks with retries."""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import asdict

import httpx
import tenacity

from streammesh import Agent, Mesh, Reject, Retry, TaskContext
from streammesh.gateway.a2a.messages import notification_of
from streammesh.gateway.attachments import Attachments, PushConfig, digest
from streammesh.gateway.problems import InvalidInput, UnknownCall
from streammesh.gateway.push_guard import TIMEOUT_S, PushTargets, host_of, no_public_address
from streammesh.gateway.records import CallRecords
from streammesh.gateway.views import view_of
from streammesh.serialization import codec
from streammesh.wire.gateway_calls import PUSH_CAPABILITY

MAX_CONFIGS = 5
_DELIVER = "streammesh.push.deliver"
_DEADLINE_S = 86_400
_LEASE_MS = int(TIMEOUT_S * 2000)


async def check_config(targets: PushTargets, config: PushConfig) -> None:
    """Raise InvalidInput, without quoting a secret, if the configuration cannot be used."""
    if not re.fullmatch(r"[A-Za-z0-9_.:-]{1,128}", config.id):
        raise InvalidInput(
            "the push configuration ID is invalid; use 1 to 128 ASCII letters, digits, underscores, periods, colons "
            "or hyphens"
        )
    for name in ("token", "scheme", "credentials"):
        value = getattr(config, name)
        if not re.fullmatch(r"[ -~]{0,4096}", value) or value != value.strip():
            raise InvalidInput(
                f"the {name} field of a push configuration must be at most 4,096 printable ASCII characters, without "
                "leading or trailing spaces"
            )
    if config.credentials and not config.scheme:
        raise InvalidInput("push credentials need an authentication scheme, such as Bearer")
    try:
        await targets.check(config.url)
    except OSError:
        raise no_public_address(config.url) from None


async def register(mesh: Mesh, id: str, config: PushConfig) -> None:
    """Store a checked configuration. If the call has already ended or asked a question, notify it immediately."""
    stored = codec.encode(asdict(config), what="push configuration")
    reply = await Attachments(mesh).change(id, "configure", config.id, stored, MAX_CONFIGS)
    if reply == "missing":
        raise UnknownCall
    if reply == "full":
        raise InvalidInput(f"a task can have at most {MAX_CONFIGS} push configurations: delete one first")
    records = CallRecords(mesh)
    # Mark first and read second, so that no change falls between the two.
    await records.notify(id)
    record = await records.read(id, None)
    if record and (record.final or record.questions):
        await _enqueue_delivery(mesh, id, config)


async def _enqueue_delivery(mesh: Mesh, id: str, config: PushConfig) -> None:
    await mesh.enqueue(
        _DELIVER, {"call": id, "config": config.id}, key=digest(host_of(config.url)), deadline=_DEADLINE_S
    )


def push_agent(push_to: str | Iterable[str] | PushTargets) -> Agent:
    """Return an agent that delivers a gateway's push notifications. Run it, or pass it to `Agent.include`.

    ``push_to`` is the allow-list, with the same patterns as the gateway's. Raises `ConfigError` for an invalid pattern.
    """
    targets = push_to if isinstance(push_to, PushTargets) else PushTargets(push_to)
    agent = Agent("push")
    agent.limit("streammesh.push.host", concurrency=4, each="key")
    retry = tenacity.Retrying(
        wait=tenacity.wait_random_exponential(0.5, max=3600), stop=tenacity.stop_after_attempt(40)
    )

    @agent.capability(PUSH_CAPABILITY, retries=10)
    async def fan_out(ctx: TaskContext, id: str, event: str = "") -> None:
        """Enqueue one delivery for each push configuration of a gateway call."""
        for config in (await Attachments(ctx.mesh).read(id)).configs().values():
            await _enqueue_delivery(ctx.mesh, id, config)

    @agent.capability(_DELIVER, retry=retry, timeout=TIMEOUT_S * 1.5, limits=["streammesh.push.host"])
    async def deliver(ctx: TaskContext, call: str, config: str) -> None:
        """Send the current state of a gateway call to one push configuration."""
        attachments = Attachments(ctx.mesh)
        # The state is read and sent under a lease, so a receiver never gets an older state after a newer one.
        if await attachments.change(call, "lock", config, ctx.id, _LEASE_MS) == "busy":
            raise Retry(0.25, "another notification for this configuration is being sent")
        try:
            await _send(ctx.mesh, targets, call, config)
        finally:
            await attachments.change(call, "unlock", config, ctx.id)

    return agent


async def _send(mesh: Mesh, targets: PushTargets, id: str, config_id: str) -> None:
    attachments = Attachments(mesh)
    attached, record = await attachments.read(id), await CallRecords(mesh).read(id, None)
    config = attached.configs().get(config_id)
    if not config or not record or not (record.final or record.questions):
        return
    version = digest(repr((record.final, list(record.questions), asdict(config))))
    if attached.fields.get(f"sent {config_id}") == version:
        return
    headers = {"Content-Type": "application/a2a+json"}
    if config.token:
        headers["X-A2A-Notification-Token"] = config.token
    if config.credentials:
        headers["Authorization"] = f"{config.scheme} {config.credentials}"
    host = host_of(config.url)
    try:
        status = await targets.post(config.url, headers, notification_of(view_of(record)))
    except InvalidInput as error:
        raise Reject(str(error)) from None
    except (OSError, httpx.TransportError) as error:
        # The error's text can quote the request or the receiver's reply.
        raise ConnectionError(f"cannot deliver the push notification to {host}: {type(error).__name__}") from None
    if status == 410 or 300 <= status < 400:
        raise Reject(f"{host} answered with status {status} to a push notification")
    if not 200 <= status < 300:
        raise ConnectionError(f"{host} answered with status {status} to a push notification")
    await attachments.change(id, "sent", config_id, version)
