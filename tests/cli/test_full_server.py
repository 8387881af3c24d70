"""Every command runs against a full server. Only those that create work are refused."""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from pathlib import Path

import click
import httpx
import pytest

from streammesh.cli.main import root
from tests.cli.conftest import APP, PRESS, Cli, Spawner
from tests.support.eventually import eventually_sync
from tests.support.servers import Server, free_port

#: These commands create work, and exit with 3.
REFUSED = """
enqueue greet name=x
call greet name=x
task retry letter-1
dead replay --all -y
run start dry
run retry failed-1
run fork done-1 --from basename.0
schedule add new -w dry --every 1h
schedule run-now often
vote open Which? one two --topic taste --no-wait
auction open greet name=x
"""
#: These commands work, in this order. A number after `->` is an exit code that has nothing to do with memory.
WORKING = """
task ls
task show done
task explain later-1
task wait done
task tail --no-follow
task stream done
run ls
run show page-1
run explain page-1
run history page-1
run graph page-1
run export done-1
run replay done-1 --app tests.cli.workflow_app:agent
run signal page-1 approved
run wait page-1
run stream page-1
run update draft-1 write word=one
run pause dry-1
run resume dry-1
run skip absent-1 nobody-offers-this.0
run cancel dry-1
run terminate draft-1
inbox ls
inbox show {question}
inbox link {question} --token-file {file}
inbox answer {question} one
inbox decline {other_question}
schedule ls
schedule show often
schedule next often
schedule pause often
schedule resume often
schedule rm often
auction ls
auction show auction-1
auction cancel auction-1
vote ls
vote show vote-1
vote cast vote-2 one --as {voter}
vote close vote-2
vote recount vote-2
vote cancel vote-1
task cancel later-1
task cancel --all -c greet -y
dead ls
dead show letter-1
dead rm letter-1 -y --keep-records
task show letter-1
dead rm --all -y
task show letter-2 -> 4
bulk ls
bulk show {bulk}
bulk stop {bulk} -> 6
info --sample 0
top --count 1 --interval 100ms
metrics --once
alerts
trace done
events
keys
doctor -> 1
acl --role agent
migrate --dry-run
archive ls -> 2
archive retry
archive off
packing off
packing on
storage adopt -y -> 2
storage copy file:///old -> 2
storage create-tables -> 2
outbox recover orders --resend -y -> 4
outbox forget orders -> 4
rq info
rq drain queue --dry-run
rq import-cron {cron}
rq bridge tests.cli.task_app.greet --burst
agents ls
agents show shop
agents card shop
agents members
agents ping
gossip digest
gossip peers
gossip set mood calm --agent latecomer
gossip get mood --agent latecomer --at latecomer
caps ls
caps pause greet
caps resume greet
caps unpublish gone -> 4
limits ls
limits show api
limits set api --concurrency 2
limits reset api
limits open api
limits skip api customer
limits weight limited customer 2
erase --run done-1 -y
prune --older-than 0 -y
stubs --app tests.cli.task_app:agent
completion bash
agents drain press --wait
agents evict {voter}
"""
#: These commands run until they are stopped, and print this text when they have started.
SERVING = {
    "agent --app tests.cli.full_app:agent": " ready ",
    "web --port 0": "http://127.0.0.1",
    "serve --expose greet --anonymous --port {port}": "http://127.0.0.1",
}
#: This command serves its standard input, and exits when that is closed.
MCP = "mcp --expose greet"
#: This command starts a server of its own.
UNAFFECTED = "dev"


def commands(group: click.Group = root, above: str = "") -> Iterator[str]:
    context = click.Context(group)
    for name in group.list_commands(context):
        found = group.get_command(context, name)
        yield from commands(found, f"{above}{name} ") if isinstance(found, click.Group) else [above + name]


def test_every_command_is_classified() -> None:
    lines = [*REFUSED.splitlines(), *WORKING.splitlines(), *SERVING, MCP, UNAFFECTED]
    assert [name for name in commands() if not any(f"{line} ".startswith(f"{name} ") for line in lines)] == []


def prepare(cli: Cli) -> dict[str, str]:
    """Create every kind of object, and return the generated IDs."""
    for line in """
        call greet name=x --id done
        enqueue greet name=x --id later-1 --in 1h
        enqueue greet name=x --id later-2 --in 1h
        enqueue broken --id letter-1
        enqueue broken --id letter-2
        enqueue broken --id letter-3
        run start page words:='["a"]' --id done-1 --signal approved --wait
        run start page words:='["a"]' --id page-1
        run start page words:='["torn"]' --id failed-1
        run start dry --id dry-1
        run start draft --id draft-1
        run start absent --id absent-1
        run start choose options:='["one"]' --id choose-1
        run start choose options:='["one"]' --id choose-2
        schedule add often -w dry --every 1h
        vote open Which? one two --topic slow --id vote-1 --no-wait --deadline 1h
        vote open Which? one two --topic slow --id vote-2 --no-wait --deadline 1h
        auction open hold seconds:=600 --id auction-1
    """.strip().splitlines():
        cli.ok(*shlex.split(line))
    eventually_sync(lambda: len(cli.ok("dead", "ls", "-q").lines) == 4)
    eventually_sync(lambda: len(cli.ok("run", "ls", "-s", "parked", "-q").lines) == 6)
    eventually_sync(lambda: cli("run", "show", "failed-1", "-q").out == "failed\n")
    cli.ok("dead", "rm", "--all", "-c", "set-type", "-y")
    question, other_question = cli.ok("inbox", "ls", "-q").lines
    voter = next(id for id in cli.ok("agents", "ls", "-q").lines if id.startswith("voter"))
    bulk = cli.ok("bulk", "ls", "-q").lines[0]
    return {"question": question, "other_question": other_question, "voter": voter, "bulk": bulk, "file": __file__}


@pytest.mark.costly
@pytest.mark.full
def test_only_commands_that_create_work_are_refused(tmp_path: Path) -> None:
    server = Server("valkey", tmp_path, {"appendonly": "no"})
    server.start()
    cli, spawn, port = Cli(server.url, "mesh"), Spawner(tmp_path, server.url, "mesh"), free_port()
    try:
        for agent in [
            spawn("agent", "--app", app)
            for app in (APP, PRESS, "tests.cli.inbox_app:agent", "tests.cli.full_app:voter")
        ]:
            agent.says(" ready ")
        eventually_sync(lambda: [row["state"] for row in cli.ok("agents", "ls", "--json").objects] == ["ready"] * 4)
        there = prepare(cli) | {"cron": str(cron := tmp_path / "cron.py")}
        cron.write_text("from rq import cron\ncron.register(print, 'default', interval=60)\n")
        cli.redis("SETRANGE", "ballast", 40_000_000, "x")
        cli.redis("CONFIG", "SET", "maxmemory", cli.redis("INFO", "memory")["used_memory"] - 5_000_000)

        for process, text in [(spawn(*line.format(port=port).split()), text) for line, text in SERVING.items()]:
            process.says(text)
        assert spawn(*MCP.split()).ends() == 0
        reply = httpx.post(f"http://127.0.0.1:{port}/v1/start/greet", json={"name": "x"}, trust_env=False)
        assert (reply.status_code, reply.headers.get("retry-after")) == (503, "1")
        assert "nightly" in cli.ok("schedule", "ls", "-q").lines

        wrong = []
        for line in REFUSED.strip().splitlines():
            outcome = cli(*line.split())
            if outcome.code != 3 or "out of memory" not in outcome.err:
                wrong.append((line, outcome))
        for line in WORKING.strip().splitlines():
            command, _, code = line.partition(" -> ")
            outcome = cli(*(word.format(**there) for word in command.split()))
            if outcome.code != int(code or 0) or "out of memory" in outcome.err:
                wrong.append((line, outcome))
        assert not wrong, "\n".join(f"{line}: {outcome.code} {outcome.err or outcome.out}" for line, outcome in wrong)
        assert cli("enqueue", "greet").code == 3
    finally:
        spawn.close()
        server.kill()
