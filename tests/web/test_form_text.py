"""Pages escape the control characters that they display, and never those in a form's values."""

from __future__ import annotations

import re
import shlex
import subprocess
from pathlib import Path
from random import Random

import pytest

from streammesh import Mesh
from streammesh.text.printable import clean, json_text, pasteable
from streammesh.web import console
from streammesh.web.access import Access
from streammesh.web.console import Console
from tests.support.seeds import SEED
from tests.web.browser import Answer, Browser
from tests.web.form_trip import form_with, typed_text

SCOTLAND = "🏴\U000e0067\U000e0062\U000e0073\U000e0063\U000e0074\U000e007f"


def damaging(source: str, templates: Console) -> list[str]:
    """Return the parts of a template that would change a form's value."""
    source = templates.templates.preprocess(source)
    source = re.sub(r"(?s){{(?:(?!}}).)*\| exact\b.*?}}", "EXACT", source)
    source = re.sub(r"(?s){%.*?%}|{#.*?#}", " ", re.sub(r"(?s){{.*?}}", "CHANGED", source))
    controls = " ".join(re.findall(r"<(?:input|button|option|select|textarea)\b[^>]*>", source))
    values = re.findall(r"""\b(?:name|value)\s*=\s*("[^"]*"|'[^']*'|[^\s>]*)""", controls)
    texts = re.findall(r"(?s)<textarea[^>]*>(.*?)</textarea>", source)
    return [
        *(value for value in values if "CHANGED" in value),
        *(text for text in texts if text not in ("", "EXACTEXACT")),
        *re.findall(r"<option(?![^>]*value=)[^>]*>", source),
    ]


async def test_no_template_changes_a_form_value(mesh: Mesh, access: Access) -> None:
    paths = list((Path(console.__file__).parent / "templates").glob("*.html"))
    found = {path.name: damaging(path.read_text(), Console(mesh, access)) for path in paths}
    assert len(found) > 40
    assert {name: parts for name, parts in found.items() if parts} == {}


@pytest.mark.parametrize(
    "source",
    ["<input value='{{ a }}'>", "<input value={{ a }}>", "<option>a</option>", "<textarea>{{ a }} </textarea>"],
)
async def test_template_check_finds_markup_that_the_rule_misses(mesh: Mesh, access: Access, source: str) -> None:
    assert damaging(source, Console(mesh, access))


async def test_every_control_carries_generated_text_and_displayed_text_is_escaped(mesh: Mesh, access: Access) -> None:
    template = Console(mesh, access).templates.from_string(
        '<p>{{ a }}</p><form><input type="hidden" name="{{ a }}" value="{{ a }}"><textarea name="t">{{ a }}</textarea>'
        '<select name="s"><option value="{{ a }}">a</option></select><button name="b" value="{{ a }}"></button></form>'
    )
    random = Random(SEED)
    for _ in range(50):
        text = typed_text(random, lines=True) + "\x1b\u202e"
        page = template.render(a=text)
        form = form_with("t", Answer(200, {}, page), "/")
        assert (form.values, form.choices["b"]) == ([(text, text), ("t", text), ("s", text)], [text])
        assert page.partition("</p>")[0].endswith("\\x1b\\u202e")


async def test_stored_text_that_is_not_utf8_does_not_break_a_form(mesh: Mesh, access: Access) -> None:
    template = Console(mesh, access).templates.from_string('<input value="{{ a }}">')
    assert template.render(a="a\udcff") == '<input value="a\ufffd">'


@pytest.mark.parametrize(
    "text",
    ["5\xa0€\u202f?", "山田\u3000太郎", "می\u200cخواهم", "👨\u200d👩\u200d👧", "❤\ufe0f", "\U0001fa77", SCOTLAND],
)
def test_display_keeps_what_languages_and_emoji_need(text: str) -> None:
    assert clean(f"{text}\t") == f"{text}\\t"
    assert json_text(f"{text}\x7f") == f'"{text}\\u007f"'


@pytest.mark.parametrize("character", [*"\x1b\x9b\r\x85\u2028\u200e\u202e\u2066\u061c\U000e0067"], ids=ascii)
def test_display_escapes_controls_and_tags_outside_a_flag(character: str) -> None:
    assert clean(f"\xa0{character}") == "\xa0" + ascii(character)[1:-1]
    assert json_text(character).isascii()


def test_displayed_command_gives_a_shell_the_same_arguments() -> None:
    random = Random(SEED)
    texts = [typed_text(random, lines=True) + "\r\n" for _ in range(20)]
    shown = clean(pasteable(shlex.join(["printf", "%s\\0", *texts])), lines=True)
    assert (
        subprocess.run(["sh", "-c", shown], capture_output=True, check=True).stdout.decode().split("\0")[:-1] == texts
    )
    assert pasteable(shlex.join(["echo", "a\0b"])) == ""


async def test_footer_spells_out_a_character_that_pages_display_escaped(browser: Browser) -> None:
    assert "--to 'a'\"$(printf '\\011')\"'b'" in (await browser.get("/inbox?to=a%09b")).words
