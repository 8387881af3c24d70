"""No command, in any output format, passes control characters from stored data to a terminal or log."""

from __future__ import annotations

import json
import logging
import secrets
from collections.abc import Iterator

import pytest
import redis

from streammesh.client.services import LAYOUT
from streammesh.text.printable import OneLine, clean
from tests.cli.all_commands import every, words
from tests.cli.conftest import Cli
from tests.support.servers import Server

COMMANDS = dict(every())
#: A title, a clear, C1, bidi marks, a line that is not there, a return, a tab, DEL, a line separator, a lone byte.
BAD = "\x1b]0;x\x07\x1b[2J\x9b31m\u202e\u2066\n08:00:00 CRITICAL forged\r\t\x7f\u2028\udcff"
WAYS: tuple[list[str], ...] = ([], ["--color", "always"], ["-q"], ["--json"], ["-vv"])


@pytest.fixture(scope="module")
def client(server: Server) -> Iterator[redis.Redis]:
    with redis.Redis.from_url(server.url) as client:
        yield client


def raw(word: object) -> bytes:
    """Encode a string. U+DCFF becomes the byte 0xff, which is not valid UTF-8."""
    return str(word).encode("utf-8", "surrogateescape")


def sow(client: redis.Redis, namespace: str) -> dict[str, str]:
    """A mesh with untrusted data in every key, and with valid names to pass to the commands."""
    tag = f"{{{namespace}}}:"
    now, at = int(client.time()[0]) * 1000, "2026-11-22T07:00:00.000Z"
    b = BAD
    text = json.dumps({b: b}, ensure_ascii=True).replace("\\udcff", "")
    pipe = client.pipeline()

    def do(*words: object) -> None:
        pipe.execute_command(*map(raw, words))

    def record(key: str, **fields: object) -> None:
        do(
            "HSET",
            tag + key,
            *(word for name, value in fields.items() for word in (name.replace("__", " "), value)),
            b,
            b,
        )

    def entry(key: str, **fields: object) -> None:
        do("XADD", tag + key, "*", *(word for pair in fields.items() for word in pair), b, b)

    record("meta", layout=LAYOUT, shards="1", created_at=b, epoch="7")
    do("ZADD", f"{tag}agents", now, "e.1", now, f"{b}.2")
    for agent in ("e.1", f"{b}.2"):
        record(
            f"agent:{agent}",
            name=b,
            state="ready",
            capabilities=f"c1 x{clean(b)} \x9b",
            lease=b,
            slots=b,
            busy=b,
            host=b,
            pid=b,
            types=b,
            workflows="w1 \x9b",
            skills=text,
            epoch=b,
            topics="default",
            joined_at=b,
            root="r\x9b",
        )
    do("SADD", f"{tag}caps", "c1", b)
    for cap in ("c1", b):
        record(f"cap:{cap}", paused=b, takes=b, description=b)
        entry(f"dead:{cap}", id="l1", payload=text, reason=b, error=b, attempts=b, agent=b, at=b)
        entry(f"dead:{cap}", id=b, payload=b, reason=b, error=b, attempts=b, agent=b, at=b)
        entry(f"tasks:{cap}", id=b, payload=b, at=b, type2=b)
    record(
        "task:t1",
        state="failed",
        capability=b,
        payload=text,
        result=text,
        error=b,
        agent=b,
        attempt=b,
        enqueued_at=b,
        started_at=b,
        finished_at=b,
        correlation=b,
        progress=b,
        reason=b,
    )
    record(
        f"task:{b}", state="succeeded", capability=b, payload=b, result=b, error=b, agent=b, attempt=b, enqueued_at=b
    )
    record("task:l1", state="dead", capability=b, error=b, error_detail=b, reason=b)
    do("ZADD", f"{tag}due", now, f"task:{b}", now, "task:t1")
    do("SADD", f"{tag}workflows", "w1", b)
    do("RPUSH", f"{tag}started:w1", "r1", b)
    question = json.dumps({"question": b[:-1], "to": b[:-1], "options": [b[:-1]], "problem": b[:-1]})
    record(
        "run:r1",
        state="parked",
        capability=b,
        version=b,
        attempt=b,
        agent=b,
        started_at=b,
        error=b,
        waits=json.dumps([b], ensure_ascii=True),
        parent=b,
        status=text,
        forked_of=b,
        open__a="task t1",
        open__q=f"ask {now} 1000 {question}",
    )
    do("ZADD", f"{tag}asks", now, "r1 q", now, b)
    record(
        f"run:{b}", state="succeeded", capability=b, version=b, attempt=b, agent=b, started_at=b, error=b, result=text
    )
    journal = [
        {"what": "start", "workflow": b[:-1], "version": 1, "input": {b[:-1]: b[:-1]}, "at": at},
        {"what": "call", "name": b[:-1], "path": "a", "payload": {"x": b[:-1]}, "after": 0, "at": at},
        {"what": "ask", "name": b[:-1], "path": "q", "to": b[:-1], "after": 0, "at": at},
        {"what": "step", "name": b[:-1], "path": "b", "error": b[:-1], "after": 0, "at": at},
        {"what": "signal", "name": b[:-1], "payload": b[:-1], "at": at},
        {"what": b[:-1], "path": "z", b[:-1]: b[:-1]},
    ]
    do("RPUSH", f"{tag}journal:r1", *map(json.dumps, journal))
    do("SADD", f"{tag}schedules", "s1", b)
    for name in ("s1", b):
        record(
            f"schedule:{name}",
            state="paused",
            workflow=b,
            version=b,
            input=text,
            cron=b,
            tz=b,
            paused=b,
            last=b,
            last_at=b,
            next_at=b,
        )
    do("ZADD", f"{tag}votes", now, "v1", now, b)
    for vote in ("v1", b):
        record(
            f"vote:{vote}",
            state="open",
            question=b,
            method="majority",
            options="2",
            electorate="e.1 1",
            quorum="1",
            deadline=now,
            opened_at=b,
            topic=b,
            refused=b,
            **{"option.1": b, "option.2": b},
        )
    do("ZADD", f"{tag}auctions", now, "a1", now, b)
    for auction in ("a1", b):
        record(
            f"auction:{auction}",
            state=b,
            capability=b,
            winner=b,
            reason=b,
            bidders=b,
            opened_at=b,
            finished_at=b,
            error=b,
        )
    for feed in ("events", "members", "control", "broadcast"):
        entry(feed, type=b, at=b, msg=b, agent=b, task=b, capability="c1", capabilities=b, reason=b)
        entry(feed, type="vote.open", vote=b, correlation="t1", question=b, outcome=b, agent=b, at=b)
        entry(feed, type="left", agent=b, at="9" * 300, reason=b)
    do(
        "RPUSH",
        f"{tag}flow:t1",
        json.dumps({"message": b[:-1], "id": b[:-1], "by": b[:-1], "to": b[:-1], "at": b[:-1]}),
        b,
    )
    record("refused", hops=b)
    do("ZADD", f"{tag}inboxes", now, "e.1", now, b)
    for box in ("inbox:e.1", f"inbox:{b}"):
        entry(box, id=b, payload=b, type2=b)
    record("topics", news=b)
    pipe.execute()
    return {
        "task": "t1",
        "run": "r1",
        "inbox": "r1/q",
        "vote": "v1",
        "auction": "a1",
        "schedule": "s1",
        "agent": "e.1",
        "capability": "c1",
        "workflow": "w1",
        "key": "k1",
        "word": b,
        "letter": "l1",
        "rq": b[:-1],
    }


def unclean(text: str, styled: bool) -> str:
    """Return the control sequences in the text that a terminal would interpret."""
    if styled:
        for style in ("31", "32", "33", "34", "35", "36", "1", "0", "31m\x1b[1"):
            text = text.replace(f"\x1b[{style}m", "")
    bad = {c for c in text if not c.isprintable() and c != "\n"}
    forged = [line for line in text.split("\n") if line.startswith("08:00:00")]
    return repr(sorted(bad)) if bad else repr(forged) if forged else ""


@pytest.mark.parametrize("name", COMMANDS)
def test_no_command_prints_stored_control_characters(client: redis.Redis, server: Server, name: str) -> None:
    for way in WAYS:
        cli = Cli(server.url, f"t-{secrets.token_hex(5)}")
        call = [*words(name, COMMANDS[name], sow(client, cli.namespace)), *way]
        seen = cli(*call)
        client.delete(*client.scan_iter(f"{{{cli.namespace}}}*", count=1000))
        if name == "completion":
            continue
        assert unclean(seen.out, "--color" in way) == "", (call, seen.out)
        assert unclean(seen.err, "--color" in way) == "", (call, seen.err)
        assert "internal error in streammesh" not in seen.err, (call, seen.err)
        if "--json" in way and name != "stubs":
            for line in seen.out.splitlines():
                json.loads(line)


@pytest.mark.parametrize("name", ["task", "run", "vote", "schedule", "auction"])
def test_stored_control_characters_appear_escaped_in_ls_output(client: redis.Redis, server: Server, name: str) -> None:
    """Check that the data reaches the output, because otherwise the test above could not fail."""
    cli = Cli(server.url, f"t-{secrets.token_hex(5)}")
    sow(client, cli.namespace)
    seen = cli.ok(name, "ls")
    client.delete(*client.scan_iter(f"{{{cli.namespace}}}*", count=1000))
    assert clean(BAD) in seen.out


def test_escaped_json_result_decodes_to_the_original_value(cli: Cli) -> None:
    value = {"k": BAD[:-1]}
    record = {"state": "succeeded", "capability": "c", "result": json.dumps(value), "finished_at": "x"}
    cli.redis("HSET", f"{{{cli.namespace}}}:task:t1", *(word for pair in record.items() for word in pair))
    for way in ([], ["--json"]):
        seen = cli.ok("task", "wait", "t1", *way)
        assert seen.out.count("\n") == 1
        assert unclean(seen.out, False) == ""
        assert (seen.json["result"] if way else seen.json) == value


def test_log_record_is_one_line_and_traceback_lines_are_indented() -> None:
    logger, form = (
        logging.getLogger("streammesh.x"),
        OneLine("%(asctime)s %(levelname)s %(message)s", datefmt="%H:%M:%S"),
    )
    record = logger.makeRecord("x", logging.ERROR, "", 1, "agent=%s said %s", ("a", BAD), None)
    assert unclean(form.format(record), False) == ""
    assert "\n" not in form.format(record)
    try:
        raise ValueError(BAD)
    except ValueError as error:
        failed = logger.makeRecord("x", logging.ERROR, "", 1, "failed", (), (type(error), error, error.__traceback__))
    first, *rest = form.format(failed).split("\n")
    assert unclean("\n".join(rest), False) == ""
    assert first.endswith("ERROR failed")
    assert rest
    assert all(line.startswith("  ") for line in rest)
