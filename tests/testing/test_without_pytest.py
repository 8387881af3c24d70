"""The testing tools work in a project that has only unittest."""

import subprocess
import sys

PROGRAM = """
import sys, unittest
sys.modules["pytest"] = None
from streammesh import Agent, Run, sync
from streammesh.testing import assert_replays, run_until_idle

agent = Agent("shop")

@agent.workflow("order")
async def order(run: Run): return await run.step(str, 7)

async def changed(run: Run): await run.sleep(1)

class Orders(unittest.TestCase):
    def test_order(self):
        with sync.Mesh.connect(sys.argv[1]) as mesh:
            run = mesh.start("order")
            mesh.wait(lambda client: run_until_idle(client, agent, timeout=60))
            self.assertEqual(run.result(0), "7")
            assert_replays(agent, run.history())
            self.assertRaises(AssertionError, assert_replays, changed, run.history())

unittest.main(argv=["orders"])
"""


def test_a_run_is_tested_and_replayed_without_pytest(url):
    done = subprocess.run([sys.executable, "-c", PROGRAM, url], capture_output=True, text=True, timeout=120)
    assert (done.returncode, "Ran 1 test" in done.stderr) == (0, True), done.stderr
