"""The tools that the MCP conformance suite calls by name, as ordinary capabilities and workflows."""

import asyncio
from dataclasses import dataclass
from typing import Any

from streammesh import Agent, Content, Reject, Run, TaskContext

EXPOSED = [
    "greet:inline",
    "failing_job:required",
    *(f"{name}:task" for name in ("slow_compute", "protocol_error_job", "confirm_delete", "multi_input")),
    "test_*",
]
IMAGE = Content(file=b"\x89PNG\r\n\x1a\n", media_type="image/png")
FILE = Content(file=b"{}", media_type="application/json", name="data.json")

agent = Agent("conformance")


@dataclass
class Name:
    name: str


@dataclass
class Color:
    color: str


@dataclass
class Confirm:
    confirm: bool


@dataclass
class Ok:
    ok: bool


@agent.capability("greet")
async def greet(name: str) -> str:
    return f"Hello, {name}!"


@agent.capability("slow_compute")
async def slow_compute(seconds: float, label: str = "") -> str:
    await asyncio.sleep(seconds)
    return f"computed {label}"


@agent.capability("failing_job")
@agent.capability("test_error_handling")
async def fail() -> None:
    raise Reject("this tool always fails")


@agent.capability("protocol_error_job")
async def protocol_error_job() -> Any:
    return object()  # cannot be serialized, which is an internal error


@agent.capability("test_simple_text")
async def simple_text() -> str:
    return "This is a simple text response for testing."


@agent.capability("test_image_content")
async def image() -> Content:
    return IMAGE


@agent.capability("test_audio_content")
async def audio() -> Content:
    return Content(file=b"RIFF", media_type="audio/wav")


@agent.capability("test_embedded_resource")
async def resource() -> Content:
    return FILE


@agent.capability("test_multiple_content_types")
async def mixed() -> list[Content]:
    return [Content(text="Multiple content types test:"), IMAGE, FILE]


@agent.capability("test_tool_with_progress")
async def progress(ctx: TaskContext) -> str:
    # The suite expects three notifications, and reports in quick succession may be merged.
    for done in range(0, 101, 10):
        ctx.progress(done, 100)
        await asyncio.sleep(0.1)
    return "done"


@agent.workflow("confirm_delete")
async def confirm_delete(run: Run, filename: str) -> bool:
    return (await run.ask(f"Delete {filename}?", schema=Confirm, to="caller")).confirm


@agent.workflow("multi_input")
async def multi_input(run: Run) -> str:
    name, sure = await asyncio.gather(
        run.ask("What is your name?", schema=Name, to="caller"), run.ask("Are you sure?", schema=Confirm, to="caller")
    )
    return f"{name.name}: {sure.confirm}"


@agent.workflow("test_tool_with_task")
@agent.workflow("test_input_required_result_elicitation")
async def ask_name(run: Run) -> str:
    return f"Hello, {(await run.ask('What is your name?', schema=Name, to='caller', name='user_name')).name}!"


@agent.workflow("test_input_required_result_request_state")
@agent.workflow("test_input_required_result_tampered_state")
async def confirm(run: Run) -> str:
    await run.ask("Please confirm", schema=Ok, to="caller", name="confirm")
    return "state-ok"


@agent.workflow("test_input_required_result_multi_round")
async def two_rounds(run: Run) -> str:
    name = await run.ask("What is your name?", schema=Name, to="caller", name="step1")
    color = await run.ask("What is your favorite color?", schema=Color, to="caller", name="step2")
    return f"{name.name} likes {color.color}"
