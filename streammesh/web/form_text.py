"""Keeps the names and values of form controls unchanged, while templates escape control characters elsewhere."""

from __future__ import annotations

import re

from jinja2.ext import Extension
from markupsafe import Markup, escape

_CONTROL = re.compile(r'\s(?:name|value)="(?:{{.*?}}|[^"])*"')
_HIDDEN = re.compile("[\x01-\x08\x0b-\x1f\x7f\u202a-\u202e\u2066-\u2069]")
_TEXTAREA = re.compile(r"{{([^{}]*)}}(?=</textarea>)")


class ExactFormText(Extension):
    """Adds the filter `exact` to the expressions in `name="…"` and `value="…"`, and to the expression of a textarea."""

    def preprocess(self, source: str, name: str | None, filename: str | None = None) -> str:
        source = _CONTROL.sub(lambda found: re.sub("{{(.*?)}}", r"{{ (\1) | exact }}", found[0]), source)
        # Browsers drop a newline that follows the start tag.
        return _TEXTAREA.sub(r'{{ "\\n" if ((\1) | exact)[:1] == "\\n" }}{{ (\1) | exact }}', source)


def exact(value: object) -> Markup:
    """Return HTML that a browser reads as `value`. References keep its controls out of the page's source."""
    return Markup(_HIDDEN.sub(lambda found: f"&#{ord(found[0])};", escape(as_submitted(value))))


def as_submitted(value: object) -> str:
    """Return the text that a form sends back for `value`. HTML cannot carry CR, NUL or a lone surrogate."""
    return re.sub("[\0\ud800-\udfff]", "\ufffd", re.sub("\r\n?", "\n", str(value)))
