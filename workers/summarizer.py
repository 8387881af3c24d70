"""The summarizer agent, which quotes a text's key sentences in their original order.

- `lead` takes the first sentences that can stand alone.
- `frequency` (SumBasic) favors sentences with frequent terms, and discounts terms that it has already used.
- `graph` (LexRank) favors sentences that are central in the similarity graph, with a bias toward the start.

Fragments, code, licenses and credits are never selected (see `workers.text.sentences.fitness`).

Each agent is assigned one method, which it uses to answer `propose-summary` messages and to bid for long texts.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Callable
from typing import Any, NamedTuple

from streammesh import Agent, Bid, CallForBids, Message, Reject, TaskContext
from workers.text.sentences import fitness, places, sentences
from workers.text.terms import overlap, terms

MAX_SENTENCES = 400  # later sentences are ignored, which keeps the graph below 80,000 pairs
DAMPING = 0.75
MAX_ITERATIONS = 30
MAX_OVERLAP = 0.7

agent = Agent("summarizer", slots=4)


class Candidate(NamedTuple):
    """A quotable sentence with its terms and fitness score."""

    sentence: str
    terms: list[str]
    fitness: float


@agent.capability("summarize", timeout=60)
def summarize(
    text: str, sentences: int = 3, method: str = "graph", title: str = "", ctx: TaskContext | None = None
) -> dict[str, Any]:
    """Select up to `sentences` sentences, skipping those that only repeat the `title`.

    `method` is graph, frequency, lead, or own for this agent's assigned method. Each sentence is also streamed as a
    chunk. Returns {sentences: [text], method, considered: n}. The list is empty if no sentence is quotable.
    """
    if method == "own" and ctx is not None:
        method = own(ctx.agent)
    if method not in METHODS:
        raise Reject(f"unknown method {method!r}: expected {', '.join(METHODS)}")
    if not 1 <= sentences <= 50:
        raise Reject(f"sentences must be 1 to 50, not {sentences}")
    candidates = quotable(text, title)
    chosen = sorted(METHODS[method](candidates, sentences))
    quoted = [candidates[index].sentence for index in chosen]
    if ctx is not None:
        for sentence in quoted:
            ctx.emit(sentence)
    return {"sentences": quoted, "method": method, "considered": len(candidates)}


def own(agent: str) -> str:
    """Return an agent's assigned method. It rotates with the epoch, so consecutive agents differ."""
    return list(METHODS)[int(agent.rpartition(".")[2]) % len(METHODS)]


@agent.on("propose-summary")
def propose(message: Message) -> dict[str, Any]:
    """Summarize {text, title} with this agent's assigned method."""
    return summarize(message.payload["text"], method=own(message.to), title=message.payload["title"])


@agent.bids("summarize")
async def bid(call: CallForBids) -> Bid:
    """Bid with the speed and quality of this agent's method. The estimated time grows with its load."""
    method = own(call.bidder)
    busy = 1 - call.free / call.slots
    return Bid(eta=len(call.payload["text"]) / SPEED[method] * (1 + 4 * busy), quality=QUALITY[method])


def quotable(text: str, title: str = "") -> list[Candidate]:
    """Return the first 400 distinct quotable sentences that add something to the title.

    If the text has no complete sentence, use its longer list items and headings.
    """
    all_sentences = sentences(text)
    placed = list(zip(all_sentences, places(all_sentences), strict=True))
    return candidates_among(placed, title, "") or candidates_among(placed, title, full_stop=".")


def candidates_among(placed: list[tuple[str, float]], title: str, full_stop: str) -> list[Candidate]:
    known = set(terms(title))
    found: dict[str, Candidate] = {}
    for sentence, place in placed:
        fit = 0.0 if sentence in found else place * fitness(sentence + full_stop)
        if fit > 0 and not known.issuperset(bag := terms(sentence)):
            found[sentence] = Candidate(sentence, bag, fit)
            if len(found) == MAX_SENTENCES:
                break
    return list(found.values())


def lead(candidates: list[Candidate], count: int) -> list[int]:
    return list(range(min(count, len(candidates))))


def frequency(candidates: list[Candidate], count: int) -> list[int]:
    """Select by SumBasic (Nenkova and Vanderwende, 2005): mean term probability, squaring each term once used."""
    counts = Counter(term for candidate in candidates for term in candidate.terms)
    weight = {term: n / counts.total() for term, n in counts.items()}

    def value(index: int) -> tuple[float, int]:
        candidate = candidates[index]
        return candidate.fitness * sum(weight[term] for term in candidate.terms) / len(candidate.terms), -index

    chosen: list[int] = []
    while len(chosen) < min(count, len(candidates)):
        best = max((index for index in range(len(candidates)) if index not in chosen), key=value)
        chosen.append(best)
        weight.update({term: weight[term] ** 2 for term in candidates[best].terms})
    return chosen


def graph(candidates: list[Candidate], count: int) -> list[int]:
    """Select by LexRank (Erkan and Radev, 2004), skipping sentences that repeat an earlier choice."""
    prior = [candidate.fitness / math.sqrt(1 + index) for index, candidate in enumerate(candidates)]
    ranks = centrality(similarities([candidate.terms for candidate in candidates]), prior)
    scores = [rank * candidate.fitness for rank, candidate in zip(ranks, candidates, strict=True)]
    bags = [set(candidate.terms) for candidate in candidates]
    chosen: list[int] = []
    for index in sorted(range(len(candidates)), key=lambda index: (-scores[index], index)):
        if len(chosen) < count and all(overlap(bags[index], bags[other]) < MAX_OVERLAP for other in chosen):
            chosen.append(index)
    return chosen


METHODS: dict[str, Callable[[list[Candidate], int], list[int]]] = {
    "graph": graph,
    "frequency": frequency,
    "lead": lead,
}
SPEED = {"graph": 1e6, "frequency": 1.1e6, "lead": 2.4e6}  # characters per second
QUALITY = {"graph": 1.0, "frequency": 0.9, "lead": 0.4}  # for long texts, where the opening is a poor summary


def similarities(bags: list[list[str]]) -> list[dict[int, float]]:
    """Return each sentence's TF-IDF cosine similarity to the sentences with which it shares a term."""
    document_frequency = Counter(term for bag in bags for term in set(bag))
    postings: dict[str, list[tuple[int, float]]] = defaultdict(list)  # term -> [(sentence index, weight)]
    for index, bag in enumerate(bags):
        vector = {term: n * math.log(1 + len(bags) / document_frequency[term]) for term, n in Counter(bag).items()}
        length = math.sqrt(sum(value * value for value in vector.values()))
        for term, value in vector.items():
            postings[term].append((index, value / length))
    edges: list[dict[int, float]] = [{} for _ in bags]
    for entries in postings.values():
        for position, (first, left) in enumerate(entries):
            for second, right in entries[position + 1 :]:
                edges[first][second] = edges[second][first] = edges[first].get(second, 0.0) + left * right
    return edges


def centrality(edges: list[dict[int, float]], prior: list[float]) -> list[float]:
    """Compute personalized PageRank by power iteration, with `prior` as the restart distribution."""
    restart = [value / sum(prior) for value in prior]
    degree = [sum(row.values()) for row in edges]
    ranks = restart
    for _ in range(MAX_ITERATIONS):
        dangling = sum(rank for rank, row in zip(ranks, edges, strict=True) if not row)  # nodes without edges restart
        flow = [(1 - DAMPING + DAMPING * dangling) * value for value in restart]
        for index, row in enumerate(edges):
            for other, weight in row.items():
                flow[other] += DAMPING * ranks[index] * weight / degree[index]
        change = sum(abs(new - old) for new, old in zip(flow, ranks, strict=True))
        ranks = flow
        if change < 1e-6:
            break
    return ranks


if __name__ == "__main__":
    agent.run()
