"""`doctor`: checks server, mesh and client, and names the cures."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

import click

from streammesh.cli.output import Output
from streammesh.cli.session import Session, command

if TYPE_CHECKING:
    from streammesh.inspection.server_checks import Finding


MARKS = {"ok": ("✔", "green"), "note": ("!", "yellow"), "fault": ("✘", "red")}


@command(looks=True, epilog="✔ good   ! should be known   ✘ a fault: it must be mended. -q leaves out what is good.")
@click.option("--acl", is_flag=True, help="Only say for which roles the rights of this user are enough.")
def doctor(session: Session, acl: bool) -> int:
    """Judge server, mesh and client; say the cure. Exits 1 if there is a fault, 3 when the server is away."""
    session.log("ERROR")
    out = session.output
    findings, code = asyncio.run(_examine(session, acl=acl))
    if out.json:
        out.object(
            {
                "healthy": code == 0,
                "findings": [
                    {"subject": one.subject, "verdict": one.verdict, "text": one.text, "cure": one.cure}
                    for one in findings
                ],
            }
        )
    else:
        _show(out, findings)
        faults = sum(one.verdict == "fault" for one in findings)
        out.note(f"{faults} fault{'s' * (faults != 1)}" if faults else "healthy")
    return code


def _show(out: Output, findings: list[Finding]) -> None:
    width = max((len(one.subject) for one in findings), default=0)
    for one in findings:
        if out.quiet and one.verdict == "ok":
            continue
        mark, colour = MARKS[one.verdict]
        out.line(f"{out.style(mark, fg=colour)} {one.subject.ljust(width)}  {one.text}")
        if one.cure and one.verdict != "ok":
            out.line(f"  {' ' * width}  → {one.cure}")


async def _examine(session: Session, *, acl: bool) -> tuple[list[Finding], int]:
    from streammesh.errors import ConfigError, StoreUnavailable
    from streammesh.inspection.acl_roles import examine_roles
    from streammesh.inspection.doctor import examine_mesh
    from streammesh.inspection.server_checks import Finding, examine_client, examine_server

    findings = [] if acl else examine_client()
    mesh = session.mesh(looking=True)
    try:
        try:
            await mesh.open()
        except ConfigError as error:
            # The server answers, but nobody can work with it: the reply to INFO is still useful.
            store = session.mesh(looking=True).store
            try:
                findings += await examine_server(store) if store.genuine else []
            finally:
                await store.close()
            if not any(one.verdict == "fault" for one in findings):
                findings.append(Finding("mesh", "fault", str(error), "see the message"))
            return findings, 1
        if acl:
            findings += await examine_roles(mesh.store, mesh.keys)
        else:
            findings += await examine_server(mesh.store)
            findings += await examine_mesh(mesh.store, mesh.keys)
    except StoreUnavailable as error:
        return [
            *findings,
            Finding(
                "server",
                "fault",
                str(error),
                "see the message"
                if "MISCONF" in str(error) or "half moved" in str(error)
                else "start it, wait until it has loaded, or correct --url",
            ),
        ], 3
    finally:
        await mesh.close()
    return findings, int(any(one.verdict == "fault" for one in findings))


doctor_command = doctor
