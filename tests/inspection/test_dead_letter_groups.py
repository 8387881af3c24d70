"""Dead letters are grouped without their numbers and IDs, but with their HTTP status codes."""

from __future__ import annotations

import re

import pytest

from streammesh.inspection.letter_groups import LetterGroup, add_to_group, cause_id_of, cause_of
from streammesh.tasks.dead_letters import DeadLetter


def letter(error: str) -> DeadLetter:
    return DeadLetter(0, "fetch", "1-0", "t", "", "attempts", error, 1, "", "")


@pytest.mark.parametrize(
    "template",
    [
        "HTTPStatusError: Server error '{code} {phrase}' for url 'https://example.org/orders/{id}'",
        "HTTPError: {code} Server Error: for url: https://example.org/orders/{id}",
        "HTTPError: HTTP Error {code}: order {id}",
        "ClientResponseError: {code}, message='order {id}'",
        "APIError: Error code: {code} - request {id}",
        "ApiError: status_code={code}, order {id}",
    ],
)
def test_dead_letters_with_different_http_status_codes_go_into_separate_groups(template: str) -> None:
    failures = [(500, "Internal Server Error", 404), (500, "Internal Server Error", 17), (502, "Bad Gateway", 17)]
    letters = [letter(template.format(code=code, phrase=phrase, id=id)) for code, phrase, id in failures]
    groups: dict[str, LetterGroup] = {}
    for dead in letters:
        add_to_group(groups, dead)
    larger, smaller = groups.values()
    assert (larger.count, "500" in larger.cause, "502" in smaller.cause) == (2, True, True)
    matches = [cause_id_of(dead) == larger.id for dead in letters]
    assert matches == [True, True, False]


@pytest.mark.parametrize("error", ["order 404 is too large", "status 50012", "waited 500 ms", "/v1/404 Not Found"])
def test_numbers_other_than_http_statuses_do_not_split_groups(error: str) -> None:
    assert not re.search(r"\d", cause_of(letter(error)))
