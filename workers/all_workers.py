"""The librarian agent, which combines all workers so that any process can take over from any other.

It suits small machines and `ops/demo`. For larger workloads, run the workers separately and scale each by its load.
"""

from streammesh import Agent
from workers import critic, digest, editor, keywords, reader, summarizer

agent = Agent("librarian", slots=4)

for worker in (reader, keywords, summarizer, critic, editor, digest):
    agent.include(worker.agent)


if __name__ == "__main__":
    agent.run()
