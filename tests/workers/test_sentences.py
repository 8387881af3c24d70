"""Sentence splitting, and the fitness of sentences for quoting."""

import pytest

from workers.text.sentences import fitness, places, sentences

GOOD = "The heap queue algorithm keeps the smallest item at the front of a list."


@pytest.mark.parametrize(
    "text",
    [
        "Use e.g. a list, i.e. a sequence of items.",
        "It was written by J. Smith and Dr. Jones.",
        "Python 3.11 is needed, cf. Fig. 2 of it.",
        "The file os.path vs. Path is read, etc. and so on.",
        "Is this file, spam.py, read? no, it is not",
        "Values are 0.5 and 1.0 at most.",
        "It says 'always the same.' in lower case",
    ],
)
def test_single_sentence_is_not_split(text: str) -> None:
    assert sentences(text) == [text]


@pytest.mark.parametrize(
    ("text", "count"),
    [
        ("First one. Second one! Third one? Fourth.", 4),
        ('He said "stop." Then he left. (Really.) So it ends.', 4),
        ("All of list L. The rest stays. It ends with x. So be it.", 4),
        ("Wait... There is more. os.path is a module. foo_bar does it.", 4),
        ("First it moves (on-screen!) 15 pixels there. Then it stops (at last). So it is. Done.", 4),
        ("Heading without stop\n\nFirst item\n\nA sentence. And another one.", 4),
        ("", 0),
    ],
)
def test_text_is_split_into_the_expected_number_of_sentences(text: str, count: int) -> None:
    assert len(sentences(text)) == count


def test_sentence_splitting_keeps_every_word_in_order() -> None:
    text = "One. Two e.g. three!  Four...\n\n\n\nFive (six. Seven) Eight. "
    assert " ".join(sentences(text)).split() == text.split()


def test_plain_sentence_gets_the_top_score_as_a_summary_candidate() -> None:
    assert fitness(GOOD) == 1.0
    assert fitness(f"heapify(): {GOOD}") == 1.0
    assert fitness(f"class Heap: {GOOD}") == 1.0


@pytest.mark.parametrize(
    "sentence",
    [
        "Copyright 2001 by the foundation, all of it.",
        "Permission is hereby granted to use this text.",
        "This software comes without any warranty of whatever kind.",
        'The code is provided on an "as is" basis for everybody.',
        "Written in the winter by some person at home.",
        "Send all reports to somebody@example.org as a message.",
        "The source lives at https://example.org/source these days.",
        "TODO this must be described in the manual.",
        ">>> heappush(heap, item) gives None in the shell.",
        "x = heap[0] and y = heap[1] give [1, 2].",
        "A heading without a full stop at the end",
        "and this goes on from some other sentence.",
        "A sentence that opens (a bracket and ends.",
        "It introduces the following list of things:",
        "Too short.",
        "THE SHOUTED WORDS OF A LEGAL TEXT ARE NOTHING.",
        "It goes on and on...",
        "The correct way to write it today is.",
        "Here os.pardir is the parent directory (always '..')",
    ],
)
def test_non_prose_and_boilerplate_sentences_get_a_summary_score_of_zero(sentence: str) -> None:
    assert fitness(sentence) == 0.0


@pytest.mark.parametrize(
    "sentence",
    [
        "However, the heap queue algorithm keeps the smallest item at the front.",
        "It keeps the smallest of all the items at the front of a list.",
        "(The heap queue algorithm keeps the smallest item at the front of a list.)",
        "The example above keeps the smallest of all the items in front.",
        "Does the heap queue algorithm keep the smallest item at the front?",
    ],
)
def test_sentences_that_need_context_score_lower_for_a_summary(sentence: str) -> None:
    assert 0.0 < fitness(sentence) < fitness(GOOD)


def test_opening_sentences_weigh_more_than_later_sections() -> None:
    first, later, named, unnamed = places(["What it is.", "And more.", "push(): Push an item.", "It returns nothing."])
    assert first == 1.0
    assert first > later > named > unnamed > 0.0
    assert places([]) == []
