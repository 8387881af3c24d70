"""Runs a small shop and the README's panel on embedded servers, and takes screenshots of their consoles."""

from __future__ import annotations

import argparse
import asyncio
import logging
import runpy
import secrets
import shutil
import sys
import tempfile
from collections.abc import Awaitable, Callable
from pathlib import Path

from playwright.async_api import async_playwright

from streammesh import Agent, Mesh, Run
from streammesh.errors import TaskDead
from streammesh.testing import working
from streammesh.web import create_app
from streammesh.web.server import listen, served
from tests.support.eventually import eventually
from tests.support.markdown_session import blocks

ROOT = Path(__file__).resolve().parents[1]
IMAGES = ROOT / "docs" / "images"
#: File name -> path in the console, and height in pixels.
Shots = dict[str, tuple[str, int]]
SHOP_SHOTS = {"overview": ("/?period=15m", 720), "run": ("/runs/order-1041", 720), "inbox": ("/inbox", 600)}
PANEL_SHOTS = {"panel": ("/runs/deal-1", 570)}
WIDTH_PX = 1200

agent = Agent("shop", lease=2)


@agent.capability("reserve_stock")
async def reserve_stock(item: str) -> str:
    await asyncio.sleep(0.15)
    return f"reserved {item}"


@agent.capability("charge_card", retries=3)
async def charge_card(euros: int) -> str:
    await asyncio.sleep(0.4)
    return f"charged {euros} EUR"


@agent.capability("send_email")
async def send_email(to: str) -> str:
    await asyncio.sleep(0.2)
    if "@" not in to:
        raise ValueError("the address has no domain")
    return f"sent to {to}"


@agent.workflow("checkout")
async def checkout(run: Run, items: list[str], euros: int) -> str:
    await run.map(reserve_stock, [{"item": item} for item in items], limit=2)
    if euros > 500:
        question = f"Approve an order of {euros} EUR?"
        if await run.ask(question, options=["approve", "decline"], to="sales") == "decline":
            return "declined"
    await run.call(charge_card, euros=euros)
    return await run.call(send_email, to="customer@example.org")


async def fill(mesh: Mesh) -> None:
    """Create finished runs, open questions, a dead letter and a backlog."""
    for number, (item, euros) in enumerate([("piano", 2900), ("sofa", 740)], 1042):
        await mesh.start(checkout.with_options(id=f"order-{number}"), items=[item], euros=euros)
    for number in range(1036, 1041):
        order = checkout.with_options(id=f"order-{number}")
        await (await mesh.start(order, items=["lamp", "bulb", "cable"], euros=64)).result(timeout=60)
    order = checkout.with_options(id="order-1041", headers={"customer": "acme"})
    run = await mesh.start(order, items=["desk", "chair", "lamp", "shelf", "rug"], euros=1840)
    # Long enough for the timeline to compress the wait.
    await asyncio.sleep(12)
    await mesh.inbox.answer("order-1041/ask.0", "approve", by="sales")
    await run.result(timeout=60)
    try:
        await mesh.call(send_email, to="customer")
    except TaskDead:
        pass
    else:
        raise AssertionError("the invalid address should have produced a dead letter")
    # A backlog, so that the overview has rates and ages.
    await mesh.enqueue_many(charge_card, [{"euros": 20}] * 600)
    await asyncio.sleep(2)


def readme_panel() -> Agent:
    """Return the agent of the README's panel.py, so that the picture shows the code that readers see."""
    [code] = (block.text for block in blocks((ROOT / "README.md").read_text("utf-8")) if block.name == "panel.py")
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "panel.py").write_text(code, "utf-8")
        return runpy.run_path(f"{folder}/panel.py")["agent"]


async def decide(mesh: Mesh) -> None:
    """Run the README's review, and answer as the manager."""
    run = await mesh.start("review", euros=8000, id="deal-1")
    await asyncio.sleep(4)
    [question] = await eventually(mesh.inbox.questions, 60, "the manager is asked")
    await mesh.inbox.answer(question.id, "yes", by="manager")
    await run.result(timeout=60)


async def take(
    folder: Path, chromium: str, app: Agent, prepare: Callable[[Mesh], Awaitable[None]], shots: Shots
) -> None:
    """Run ``app`` on a new server, and write the screenshots into ``folder``."""
    token = secrets.token_hex(16)
    with tempfile.TemporaryDirectory() as data, listen("127.0.0.1", 0) as socket:
        address = f"http://127.0.0.1:{socket.getsockname()[1]}"
        async with (
            Mesh.connect(f"embedded://{data}") as mesh,
            working(mesh, app),
            served(create_app(mesh, token=token), socket),
            async_playwright() as playwright,
        ):
            browser = await playwright.chromium.launch(executable_path=chromium)
            page = await browser.new_page(extra_http_headers={"Authorization": f"Bearer {token}"})
            await prepare(mesh)
            for name, (path, height) in shots.items():
                await page.set_viewport_size({"width": WIDTH_PX, "height": height})
                await page.goto(address + path)
                # The overview names the temporary directory of the server.
                await page.evaluate(
                    "data => { document.body.innerHTML = document.body.innerHTML.replaceAll(data, '/srv/shop') }", data
                )
                await page.screenshot(path=folder / f"{name}.png")
                print(folder / f"{name}.png")
            await browser.close()


def main() -> None:
    parser = argparse.ArgumentParser(prog="ops/screenshots", description=__doc__)
    parser.add_argument("folder", nargs="?", type=Path, default=IMAGES, help="output directory (default: docs/images)")
    folder = parser.parse_args().folder
    chromium = shutil.which("chromium") or shutil.which("chromium-browser") or shutil.which("google-chrome")
    if chromium is None:
        sys.exit("ops/screenshots: Chromium is not on the PATH. On Debian, run: apt-get install chromium")
    folder.mkdir(parents=True, exist_ok=True)
    logging.getLogger("streammesh").setLevel(logging.CRITICAL)  # the dead letter is intended
    asyncio.run(take(folder, chromium, agent, fill, SHOP_SHOTS))
    asyncio.run(take(folder, chromium, readme_panel(), decide, PANEL_SHOTS))


if __name__ == "__main__":
    main()
