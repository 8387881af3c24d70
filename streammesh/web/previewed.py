"""Confines a confirmed bulk action to the items of its preview.

The form carries the preview's time as a filter, and a short digest of each ID. Any console process can apply it.
"""

from __future__ import annotations

from base64 import urlsafe_b64encode
from collections.abc import Callable, Iterable, Mapping
from hashlib import sha1

from streammesh.errors import InvalidPayload

#: For more matches than this, the user must type the count to confirm.
TYPED_CONFIRMATION_ABOVE = 100
_MARK_CHARS = 8


def must_type(count: int) -> bool:
    return count > TYPED_CONFIRMATION_ABOVE


def marks_of(ids: Iterable[str]) -> str:
    """Return the value of a preview's field `seen`."""
    return "".join(urlsafe_b64encode(sha1(id.encode(errors="replace")).digest()).decode()[:_MARK_CHARS] for id in ids)


def confirmed_ids(form: Mapping[str, str], time_field: str) -> tuple[int, Callable[[str], bool]]:
    """Return the number of previewed items, and a test for their IDs. Raises InvalidPayload if unconfirmed."""
    text = form.get("seen", "")
    marks, count = {text[at : at + _MARK_CHARS] for at in range(0, len(text), _MARK_CHARS)}, len(text) // _MARK_CHARS
    if not (count and form.get(time_field)):
        raise InvalidPayload("nothing was done, because this form is not from a preview; open the preview again")
    if must_type(count) and form.get("typed", "").strip() != str(count):
        raise InvalidPayload(f"nothing was done, because the count was not confirmed; type the number {count}")
    return count, lambda id: marks_of([id]) in marks
