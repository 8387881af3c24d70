"""The memory projection of `streammesh doctor`. It is never a fault, because the current rates may not last."""

from __future__ import annotations

import math
import re
from collections.abc import Sequence

from streammesh.errors import Forbidden
from streammesh.inspection.doctor.server_checks import Finding, how_to_set
from streammesh.inspection.memory_forecast import Forecast, Share
from streammesh.inspection.memory_usage import DAY_S, Usage, read_usage
from streammesh.inspection.server_memory import HIGH_SHARE, ServerMemory, memory_text, read_server_memory
from streammesh.store.store import Store
from streammesh.text.commands import command_line
from streammesh.wire.keys import Keys
from streammesh.wire.times import duration

#: How many users of memory a finding names.
NAMED = 4
_LABELS = {
    "tasks": "finished tasks of {}",
    "runs": "finished runs of {}",
    "chunks": "chunks of {}",
    "dead": "dead letters of {}",
    "waiting": "unfinished tasks of {}",
    "delayed": "delayed tasks and timers",
    "open": "open runs of {}",
}
#: How to reduce the kinds that have no retention to shorten.
_CURES = {
    "dead": "fix what {letters} shows, then run {remove}",
    "waiting": "start more agents with {name}",
    "open": "let the runs finish that {runs} shows",
}


async def examine_memory(store: Store, keys: Keys, *, brief: bool = False) -> list[Finding]:
    """Project each primary's need from the current rates and retentions, and name its largest users.

    `brief` does not try CONFIG, so that a read-only console leaves no denials in the ACL log.
    """
    servers = await read_server_memory(store, keys)
    if not servers:
        return []
    try:
        usages, complete = await read_usage(store, keys, servers)
    except Forbidden:
        text = "unknown: this Redis user may not read the records"
        return [Finding("memory need", "note", text, "check again as a user with the observer or operator role")]
    settings = {} if brief else await store.settings("maxmemory")
    found = []
    for server in servers:
        own = [usage for usage in usages if usage.shard in server.shards]
        where = f"{server.name}: " if len(servers) > 1 else ""
        for finding in check_server(server, own, settings.get(server.name, {}), complete=complete):
            found.append(Finding(finding.subject, finding.verdict, where + finding.text, finding.cure))
    return found


def check_server(
    server: ServerMemory, usages: Sequence[Usage], config: dict[str, str], *, complete: bool = True
) -> list[Finding]:
    """Report on one server. `config` is empty if CONFIG is unavailable."""
    if server.used is None:
        return [Finding("memory need", "note", "unknown: the server hides its memory use")]
    forecast = _forecast(server.used, server.limit, usages)
    if not forecast.shares:
        return []
    text, limit = _need_text(forecast, complete), server.limit
    if limit is None:
        cure = "compare this with the memory of your provider's plan"
        need = Finding("memory need", "note", f"{text}; the server hides its limit", cure)
    elif not limit or forecast.need <= HIGH_SHARE * limit:
        need = Finding("memory need", "ok", text)
    else:
        text += f"; the limit is {memory_text(limit)}"
        if forecast.need > limit > server.used and (seconds := forecast.full_in(limit)):
            text += f", so Redis is full in about {duration(seconds)}"
        need = Finding("memory need", "note", text, _cure(forecast, limit, config))
    return [need, Finding("memory users", "note" if server.high else need.verdict, _users_text(forecast))]


def _forecast(used: int, limit: int | None, usages: Sequence[Usage]) -> Forecast:
    """Prefer the longer averages, unless a surge would fill the server before they show it."""
    usual, recent = Forecast.of(used, usages), Forecast.of(used, usages, recent=True)
    seconds = recent.full_in(limit) if limit and recent.need > 1.5 * usual.need else None
    return recent if seconds and seconds < DAY_S else usual


def _need_text(forecast: Forecast, complete: bool) -> str:
    finished = [share for share in forecast.shares if share.retention]
    if not finished:
        return "unknown: no finished work is stored"
    unknown = [share for share in finished if share.added is None]
    if finished[0] in unknown:
        return f"unknown: the {_label(finished[0])} began too recently to have a rate; check again in a minute"
    text = f"about {memory_text(forecast.need)} at the rates of the last {_span(finished[0].seconds)}"
    if unknown:
        text += f", plus an unknown amount for work that has just begun, such as the {_label(unknown[0])}"
    return text if complete else f"{text}, plus an unknown amount for the names that were not checked"


def _users_text(forecast: Forecast) -> str:
    rest = Forecast(forecast.shares[NAMED:], forecast.other)
    now, later = memory_text(rest.other + sum(share.held for share in rest.shares)), memory_text(rest.need)
    others = f"everything else {now} now" + (f", {later} later" if later != now else "")
    return "; ".join([*map(_share_text, forecast.shares[:NAMED]), others])


def _label(share: Share) -> str:
    return _LABELS[share.kind].format(share.name)


def _share_text(share: Share) -> str:
    text = f"{_label(share)} {memory_text(share.held)} now"
    if not share.added or not share.retention:
        return text
    rate = share.added / share.size
    kept = "in a week, never expiring" if share.kind == "dead" else f"later, kept {_span(share.retention)}"
    shown = f"{rate:,.0f}/s" if rate >= 10 else f"{rate:.2g}/s" if rate >= 0.1 else f"{rate * 86400:,.0f}/day"
    packed = f", packed to {memory_text(share.size - share.freed / rate)}" if share.freed else ""
    return f"{text}, {memory_text(share.need)} {kept} ({shown} of {memory_text(share.size)}{packed})"


def _span(seconds: float) -> str:
    """Format a duration without a trailing zero part, such as `7d` for `7d0h`."""
    return re.sub(r"(?<=[dhm])0+[hms]$", "", duration(seconds))


def _cure(forecast: Forecast, limit: int, config: dict[str, str]) -> str:
    """Describe the changes that leave a fifth of the limit free."""
    megabytes = math.ceil(forecast.need / HIGH_SHARE / 2**20)
    size = f"{math.ceil(megabytes / 1024)}gb" if megabytes > 4096 else f"{megabytes}mb"
    raise_limit = f"if the machine has the memory, {how_to_set(config, 'maxmemory', size)}"
    if fitting := forecast.retention_for(HIGH_SHARE * limit):
        return f"{_shorten(*fitting)}. Or, {raise_limit}"
    largest = forecast.shares[0]
    if largest.kind in _CURES and forecast.need - largest.need <= HIGH_SHARE * limit:
        cure = _CURES[largest.kind].format(
            name=largest.name,
            letters=command_line("dead ls", options=["-c", largest.name]),
            remove=command_line("dead rm --all --free-records", options=["-c", largest.name]),
            runs=command_line("run ls", options=["-w", largest.name]),
        )
        return f"{cure}. Or, {raise_limit}"
    return raise_limit


def _shorten(retention: int, shares: Sequence[Share]) -> str:
    """Describe how to shorten the retention of `shares`, for new work and for the work that has already finished."""
    age = _span(retention)
    if len(shares) > NAMED:
        changes = [f"set retention={retention} on every capability, workflow and start that has a longer one"]
        changes += [_setting(share, retention) for share in shares if share.set_by == "gateway"]
        names = []
    else:
        changes = [_setting(share, retention) for share in shares]
        names = [word for share in shares for word in ("-w" if share.kind == "runs" else "-c", share.name)]
    prune = command_line("prune", options=["--older-than", age, *names])
    return f"{', '.join(dict.fromkeys(changes))}, then run {prune}; IDs then deduplicate for {age}"


def _setting(share: Share, retention: int) -> str:
    declared = f"set retention={retention} on the {'workflow' if share.kind == 'runs' else 'capability'} {share.name}"
    if share.set_by == "start":
        return f"pass retention={retention} when you start {share.name}"
    if share.set_by == "gateway":
        # The gateway's retention replaces that of a workflow, but only extends that of a capability.
        serve = f"pass --retention {_span(retention)} to streammesh serve"
        return serve if share.kind == "runs" else f"{declared}, {serve}"
    return declared
