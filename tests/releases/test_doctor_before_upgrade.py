"""`doctor` finds the breaking changes that leave a trace in a live mesh of 0.7, and nothing else."""

import asyncio
import json
import os
import signal
import subprocess
import sys
from contextlib import ExitStack

import pytest
import redis

from streammesh import Agent, Mesh
from streammesh.inspection.doctor.upgrade_check import _OF_START
from tests.releases.release_code import HERE, PREVIOUS_RELEASE, ROOT, release_python, unpack_release
from tests.support.eventually import eventually_sync
from tests.support.servers import Server

pytestmark = [pytest.mark.full, pytest.mark.timeout(600)]

SETTINGS = ("STREAMMESH_", "REDIS_")
THE_REST = "most breaking changes of 0.8 leave no trace in a mesh, so also read the changelog"
#: Prints the variables that 0.7 named after a Python parameter, each with the documented name.
RENAMED = """
import click
from streammesh.cli.main import root

def walk(command, prefix):
    for option in command.params:
        flag = max(option.opts, key=len)[2:].replace("-", "_")
        if isinstance(option, click.Option) and option.name != flag:
            print(f"{prefix}_{option.name} {prefix}_{flag}".upper().replace("-", "_"))
    for name, child in getattr(command, "commands", {}).items():
        walk(child, f"{prefix}_{name}")

for name in root.list_commands(None):
    walk(root.get_command(None, name), f"STREAMMESH_{name}")
"""


def deployed(environment):
    """Tests and CI jobs are exempt from some rules, so these processes must not look like one."""
    return {name: value for name, value in environment.items() if not name.startswith(("PYTEST", "CI", *SETTINGS))}


class Site:
    """Servers and agents of 0.7, and the current `doctor`."""

    def __init__(self, stack, folder):
        self.stack, self.folder = stack, folder
        self.previous = deployed(unpack_release(PREVIOUS_RELEASE, folder / "release"))

    def server(self, name="primary", **options):
        (self.folder / name).mkdir()
        (server := Server("valkey", self.folder / name, {"repl-diskless-sync-delay": "0", **options})).start()
        self.stack.callback(server.kill)
        return server

    def run(self, kind, url, shards=1):
        command = release_python(str(HERE / "doctor_app.py"), kind, url, str(shards))
        process = subprocess.Popen(command, env=self.previous, cwd=self.folder, stdout=subprocess.PIPE)
        self.stack.enter_context(process)
        self.stack.callback(process.kill)
        assert process.stdout.readline() == b"complete\n"
        return process

    def doctor(self, url, **variables):
        """Return the exit code, and the verdict and step of each finding about the upgrade, by its text."""
        environment = deployed(os.environ) | {"PYTHONPATH": str(ROOT), "STREAMMESH_REDIS_URL": url, **variables}
        command = [sys.executable, "-P", "-m", "streammesh", "doctor", "--json"]
        done = subprocess.run(command, env=environment, cwd=self.folder, capture_output=True, check=False, timeout=120)
        assert done.stdout, done.stderr
        findings = [one for one in json.loads(done.stdout)["findings"] if one["subject"] in ("upgrade", "environment")]
        return done.returncode, {one["text"]: (one["verdict"], one["cure"]) for one in findings}

    def breaks(self, url, **variables):
        found = self.doctor(url, **variables)[1]
        assert found.pop(THE_REST) == ("note", "")
        return found


@pytest.fixture
def site(tmp_path):
    with ExitStack() as stack:
        yield Site(stack, tmp_path)


def take(found, topic, names, verdict, step):
    """Remove the one finding about ``topic`` that lists exactly these names."""
    [text] = [text for text in found if topic in text and text.endswith(names)]
    assert found[text][0] == verdict
    assert step in found.pop(text)[1]


@pytest.mark.parametrize("shards", [1, 3])
def test_each_trace_is_reported_with_its_names_and_step_and_nothing_is_written(site, shards):
    server = site.server()
    agents = site.run("affected", server.url, shards)
    with redis.Redis.from_url(server.url, decode_responses=True) as client:

        def freeze():
            """The task for tpu is claimed now and then, and must be waiting."""
            agents.send_signal(signal.SIGCONT)
            eventually_sync(waits)
            agents.send_signal(signal.SIGSTOP)
            os.waitpid(agents.pid, os.WUNTRACED)
            client.client_kill_filter(_type="normal", skipme=True)
            return waits()

        def waits():
            return {client.hget(key, "state") for key in client.keys("*}:task:*")} == {"delayed"}

        eventually_sync(freeze)
        writes = client.info("persistence")["rdb_changes_since_last_save"]
        code, found = site.doctor(server.url)
        assert client.info("persistence")["rdb_changes_since_last_save"] == writes
        rule = json.loads((HERE / "acl_rules" / f"{PREVIOUS_RELEASE}.json").read_text())["observer"]
        client.execute_command("ACL SETUSER", "observer", "on", ">look", *rule.replace("NAMESPACE", "mesh").split())
        assert site.doctor(server.url.replace("//", "//observer:look@")) == (code, found)

    take(found, "an option and a parameter", ": remind(delay=), ticket(priority=)", "note", "as a dict")
    take(found, "missing role", ": legal", "note", 'missing="ignore"')
    take(found, "retention=", ": refresh", "note", "memory")
    take(found, "mesh.pause", ": remind", "note", "pause its runs")
    take(found, "2^53", f": huge@{2**53 + 1}", "fault", "smaller version")
    take(found, "deleted from the code", ": deleted", "note", "mesh.schedule")
    take(found, "cannot start the agent", ": declared-step", "fault", "use every=")
    take(found, "keeps firing", ": stored-step", "note", "use every=")
    take(found, "keeps firing", ": stored-long", "note", "use ranges")
    take(found, "erase", ": of-ada", "note", "omit the header")
    absent = ": an agent named gpu that offers refresh, an agent named tpu that offers refresh"
    take(found, "named agent", absent, "note", "omit to=")
    if shards == 1:
        take(found, "no key", ": declared-unique, stored-debounce", "note", "pass key=")
    else:
        take(found, "limited task", ": ticket", "note", "original task")
    assert (code, found) == (1, {THE_REST: ("note", "")})


@pytest.mark.parametrize("shards", [1, 3])
def test_a_harmless_mesh_gets_only_the_pointer_to_the_changelog(site, shards):
    site.run("harmless", url := site.server().url, shards)
    assert site.doctor(url) == (0, {THE_REST: ("note", "")})


def test_a_server_is_reported_if_0_8_rejects_it_or_waits_for_its_replica(site):
    server = site.server(appendonly="no")
    site.run("harmless", url := server.url)
    take(
        found := site.breaks(url), "reject this server", "", "fault", "a restart with that setting alone empties Redis"
    )
    assert found == site.breaks(f"{url}?durability=primary") == site.breaks(url, STREAMMESH_UNSAFE="1") == {}

    site.server("replica", replicaof=f"127.0.0.1 {server.port}")
    with redis.Redis.from_url(url) as client:
        eventually_sync(lambda: client.info("replication").get("slave0", {}).get("state") == "online", 60)
    take(found := site.breaks(url), "wait for the replicas", url, "note", "?durability=primary")
    assert found == site.breaks(f"{url}?durability=primary") == {}
    take(found := site.breaks(f"{url}?durability=replica"), "Unconfirmed", "durability=replica", "note", "repeat")
    assert found == {}


def test_each_variable_that_only_0_7_reads_is_reported_until_its_new_name_is_set(site):
    listing = subprocess.run(release_python("-c", RENAMED), env=site.previous, capture_output=True, check=True)
    renamed = dict(line.split() for line in listing.stdout.decode().splitlines())
    assert len(renamed) == 75
    site.run("harmless", url := site.server().url)
    expected = {f"0.8 ignores the variable {old}": ("fault", f"set {new} instead") for old, new in renamed.items()}
    assert site.breaks(url, **dict.fromkeys(renamed, "1")) == expected
    assert site.breaks(url, **dict.fromkeys([*renamed, *renamed.values()], "1")) == {}
    assert site.breaks(url, STREAMMESH_AGENT_SLOTS="4", STREAMMESH_APP="shop:agent", STREAMMESH_AGENT_APPS="") == {}


def test_invalid_switches_are_faults_and_the_other_checks_still_run(site):
    site.run("harmless", url := site.server().url)
    switches = ("STREAMMESH_EMBEDDED", "STREAMMESH_TRACING", "STREAMMESH_UNSAFE")
    code, found = site.doctor(url, **dict.fromkeys(switches, '"false"'))
    for name in switches:
        take(found, f"{name}=", "", "fault", "1 or 0")
    assert (code, [*found]) == (1, [THE_REST])
    assert site.breaks(url, **dict.fromkeys(switches, "false")) == {}


def test_a_missing_url_is_reported_unless_the_embedded_server_is_asked_for(site):
    agents = site.run("harmless", "")
    try:
        take(found := site.breaks(""), "no URL is set", "", "note", "STREAMMESH_EMBEDDED=1")
        assert found == site.breaks("", STREAMMESH_EMBEDDED="1") == {}
    finally:
        # The last user of an embedded server stops it.
        agents.send_signal(signal.SIGINT)
        agents.wait(120)


async def test_a_mesh_with_only_current_agents_gets_no_finding(site, url, serve, mesh):
    agent = Agent("shop")
    agent.capability("ticket", retention=60)(lambda priority="low": None)
    agent.votes("deal")(lambda ballot: "yes")
    await serve(agent)
    await mesh.schedule("of-ada", task="ticket", every=3600, headers={"customer": "ada"})
    variables = {"STREAMMESH_NAMESPACE": mesh.namespace, "STREAMMESH_AGENT_APPS": "shop:agent"}
    assert await asyncio.to_thread(site.doctor, url, **variables) == (0, {})


def test_the_check_knows_the_keywords_of_start():
    assert Mesh._start.__kwdefaults__.keys() - {"key"} == _OF_START
