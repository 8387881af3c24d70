"""Credentials in a known format are redacted even if the failed request is not available."""

import pytest

from streammesh.integrations.llm.credentials import redact_error

SECRET = "x" * 24


@pytest.mark.parametrize("text", ["sk-{}", "AIza{}", "Bearer {}", "/v1?alt=sse&key={}", "postgres://app:{}@db/shop"])
def test_credential_is_removed_from_an_error_its_attributes_and_its_cause(text):
    error, cause = ValueError(text.format(SECRET)), KeyError(text.format(SECRET))
    error.body, error.__cause__ = {"errors": [text.format(SECRET)]}, cause
    redact_error(ExceptionGroup("all failed", [error]))
    written = f"{error} {error.body} {cause}"
    assert (SECRET in written, written.count("[redacted]")) == (False, 3)


def test_ordinary_text_and_placeholder_keys_are_kept():
    error = ValueError(text := f"ollama at http://localhost:11434/v1 lost task-{SECRET} of ada@example.org")
    redact_error(error, ["ollama"])
    assert str(error) == text
