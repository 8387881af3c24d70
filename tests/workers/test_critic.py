"""The critic scores a summary from 0.0 to 1.0."""

import pytest

from workers.critic import clarity, coverage, criticize, length, redundancy

TEXT = (
    "The heap keeps items in order. The heap is a tree of items. A heap of items has one root. Bread is baked at home."
)
GOOD = ["The heap keeps items in order."]
POOR = ["Bread is baked at home."]


def test_summary_that_covers_the_text_scores_higher() -> None:
    assert criticize(GOOD, TEXT)["overall"] > criticize(POOR, TEXT)["overall"]
    assert coverage(GOOD, TEXT) > coverage(POOR, TEXT)
    assert coverage([TEXT], TEXT) == 1.0


def test_coverage_never_falls_when_a_sentence_is_added() -> None:
    assert coverage(GOOD + POOR, TEXT) >= coverage(GOOD, TEXT)


def test_redundancy_score_is_the_similarity_of_the_two_most_similar_sentences() -> None:
    assert redundancy(GOOD) == 0.0
    assert redundancy([*GOOD, *GOOD, *POOR]) == 1.0
    assert redundancy([*GOOD, *POOR]) == 0.0
    assert 0.0 < redundancy(["The heap keeps items.", "The heap grows tall."]) < 1.0


def test_clarity_favors_early_self_contained_sentences() -> None:
    text = (
        "The first sentence says what it is about. However, it depends on the weather.\n\npush(): Push item onto heap."
    )
    first, second, third = (
        "The first sentence says what it is about.",
        "However, it depends on the weather.",
        "push(): Push item onto heap.",
    )
    assert clarity([first], text) == 1.0
    assert clarity([first], text) > clarity([third], text) > clarity([second], text) > 0.0
    assert clarity([first, "The text does not say this at all."], text) == 0.5
    assert clarity([], text) == 0.0


def test_length_score_penalizes_short_and_long_summaries() -> None:
    text = "word " * 1_000
    scores = [length(["word " * n], text) for n in (0, 5, 20, 90, 180, 900)]
    assert scores == [0.0, 0.25, 1.0, 1.0, 0.5, 0.1]
    assert length(["All of a short text."], "All of a short text.") == 1.0


@pytest.mark.parametrize("summary", [[], GOOD, POOR, [*GOOD, *GOOD], [TEXT], ["..."], ["x " * 5_000]])
@pytest.mark.parametrize("text", ["", TEXT, "...", "the of and"])
def test_all_scores_are_between_zero_and_one(summary: list[str], text: str) -> None:
    scores = criticize(summary, text)
    assert set(scores) == {"coverage", "redundancy", "length", "clarity", "overall"}
    assert all(0.0 <= score <= 1.0 for score in scores.values())


def test_empty_summary_scores_zero_unless_the_text_is_empty() -> None:
    assert criticize([], TEXT)["overall"] == 0.0
    assert criticize([], "")["overall"] == 1.0


@pytest.mark.timeout(20)
def test_very_long_unterminated_sentence_is_scored_without_timing_out() -> None:
    """It took more than a minute: one of the rules was tried at each of its letters."""
    text = "x" * 100_000
    assert criticize([text], text)["clarity"] == 0.0
