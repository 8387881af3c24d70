"""The critic agent, which scores summaries from 0.0 to 1.0 and votes for the best (topic `best-summary`).

- `coverage`: how many of the text's important terms the summary mentions.
- `redundancy`: how much its sentences repeat each other. Lower is better.
- `length`: whether it is neither too short nor too long.
- `clarity`: how well its sentences stand alone.
- `overall`: a weighted sum of the four.
"""

from collections import Counter
from itertools import combinations

from streammesh import Agent, Ballot
from workers.text.sentences import fitness, places, sentences
from workers.text.terms import terms, words

TOP_TERMS = 25
MIN_WORDS, MAX_WORDS = 20, 90  # the ideal length of a summary
WEIGHTS = {"coverage": 0.3, "novelty": 0.15, "length": 0.15, "clarity": 0.4}
#: The weights that critics vote by. Each critic picks one set by its epoch, so consecutive critics differ.
PREFERENCES = (
    WEIGHTS,
    {"coverage": 0.7, "novelty": 0.1, "length": 0.1, "clarity": 0.1},
    {"coverage": 0.1, "novelty": 0.1, "length": 0.2, "clarity": 0.6},
)

agent = Agent("critic", slots=4)


@agent.capability("criticize", timeout=60)
def criticize(summary: list[str], text: str) -> dict[str, float]:
    """Score a summary against its text. Returns {coverage, redundancy, length, clarity, overall}.

    An empty summary scores 0.0 overall, unless the text has no terms to summarize.
    """
    scores = {
        "coverage": coverage(summary, text),
        "redundancy": redundancy(summary),
        "length": length(summary, text),
        "clarity": clarity(summary, text),
    }
    overall = weighted_score(scores, WEIGHTS)
    if not summary:
        overall = 0.0 if terms(text) else 1.0
    return {name: round(value, 3) for name, value in {**scores, "overall": overall}.items()}


@agent.votes("best-summary")
async def choose(ballot: Ballot) -> str:
    """Vote for the summary that this critic prefers. The payload is {scores: {option: result of `criticize`}}."""
    weights = PREFERENCES[int(ballot.voter.rpartition(".")[2]) % len(PREFERENCES)]
    scores = ballot.payload["scores"]
    return max(ballot.options, key=lambda option: weighted_score(scores[option], weights))


def weighted_score(scores: dict[str, float], weights: dict[str, float]) -> float:
    """Combine the scores with the given weights."""
    criteria = {**scores, "novelty": 1.0 - scores["redundancy"]}
    return sum(weight * criteria[name] for name, weight in weights.items())


def coverage(summary: list[str], text: str) -> float:
    """Return the frequency-weighted fraction of the text's 25 most common terms that the summary mentions."""
    weights = sorted(Counter(terms(text)).items(), key=lambda item: (-item[1], item[0]))[:TOP_TERMS]
    mentioned = set(terms("\n\n".join(summary)))
    total = sum(weight for _, weight in weights)
    return sum(weight for term, weight in weights if term in mentioned) / total if total else 1.0


def redundancy(summary: list[str]) -> float:
    """Return the Dice coefficient of the two most similar sentences."""
    bags = [set(terms(sentence)) for sentence in summary]
    pairs = [(first, second) for first, second in combinations(bags, 2) if first or second]
    return max((2 * len(first & second) / (len(first) + len(second)) for first, second in pairs), default=0.0)


def length(summary: list[str], text: str) -> float:
    """Return 1.0 for 20 to 90 words, or for the whole of a shorter text. Other lengths score proportionally less."""
    count = sum(len(words(sentence)) for sentence in summary)
    minimum = min(MIN_WORDS, len(words(text)))
    if count < minimum:
        return count / minimum
    return min(1.0, MAX_WORDS / count) if count else 1.0


def clarity(summary: list[str], text: str) -> float:
    """Return the mean sentence fitness, weighted by position. A sentence that is not in the text scores zero."""
    found = sentences(text)
    place: dict[str, float] = {}
    for sentence, value in zip(found, places(found), strict=True):
        place.setdefault(sentence, value)
    values = [place.get(sentence, 0.0) * fitness(sentence) for sentence in summary]
    return sum(values) / len(values) if values else 0.0


if __name__ == "__main__":
    agent.run()
