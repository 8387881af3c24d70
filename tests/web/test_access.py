"""Console authentication, authorization and cross-site protection. The tests show each rule rejecting a request."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from streammesh import Mesh
from streammesh.errors import ConfigError
from streammesh.web import Viewer, create_app
from streammesh.web.access import MAX_LOGIN_FAILURES, Access
from streammesh.web.application import PAGES, application_of
from streammesh.web.console import Console
from streammesh.web.guard import HEADERS
from tests.web.browser import Browser, query

WEB = Path(__file__).resolve().parents[2] / "streammesh" / "web"
FOREIGN = {"sec_fetch_site": "cross-site", "origin": "https://evil.example"}


@pytest.fixture
def stranger(mesh: Mesh, access: Access) -> Browser:
    return Browser(application_of(Console(mesh, access)))


def _filled(path: str) -> str:
    return re.sub(r"{\w+(:path)?}", "some", path)


async def test_login_link_works_once_and_the_token_works_repeatedly(stranger: Browser, access: Access) -> None:
    link = f"/login?code={access.code('ada')}"
    welcome = await stranger.request("GET", link)
    assert {"HttpOnly", "SameSite=strict", "Path=/"} <= set(welcome.headers["set-cookie"].split("; "))
    assert "code=" not in welcome.text
    again = await stranger.request("GET", link)
    assert (again.status, "set-cookie" in again.headers) == (410, False)
    assert (await stranger.request("GET", "/login?code=made-up")).status == 403

    sent = await stranger.get("/tasks?state=dead")
    assert "Log in" in sent.text
    await stranger.submit("/login", token="a-token-of-the-tests", name="Ada", to="/tasks?state=dead")
    assert "Ada" in (await stranger.get("/")).text
    left = await stranger.submit("/logout")
    assert "Log in" in left.text


async def test_session_cookie_is_signed_and_expires(
    stranger: Browser, access: Access, mesh: Mesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    cookie = access.session("ada")
    until, word, name, signature = cookie.split(".")
    for forged in (f"{int(until) + 9}.{word}.{name}.{signature}", f"x.{signature}", "...", "", Access().session("ada")):
        stranger.cookie = f"{access.cookie}={forged}"
        assert (await stranger.request("GET", "/")).status == 303, forged
    stranger.cookie = f"{access.cookie}={cookie}"
    assert (await stranger.request("GET", "/")).status == 200
    # Another start of the console, with the same token.
    stranger.app = application_of(Console(mesh, Access("a-token-of-the-tests")))
    assert (await stranger.request("GET", "/")).status == 200
    monkeypatch.setattr("time.time", lambda: int(until) + 1.0)
    assert (await stranger.request("GET", "/")).status == 303


async def test_repeated_login_failures_get_429(stranger: Browser) -> None:
    answers = [(await stranger.submit("/login", token=f"guess {n}")).status for n in range(MAX_LOGIN_FAILURES + 1)]
    assert answers == [403] * MAX_LOGIN_FAILURES + [429]
    assert (await stranger.submit("/login", token="a-token-of-the-tests")).status == 429


async def test_pages_require_a_session(stranger: Browser) -> None:
    assert (await stranger.request("GET", "/healthz", host="10.1.2.3:8080")).text == "ok\n"
    for path, _, act in PAGES:
        if path == "/healthz":
            continue
        page = await stranger.request("GET", _filled(path))
        assert page.status == 303, path
        assert query(page.headers["location"])["to"] == _filled(path)
        assert (await stranger.request("GET", _filled(path), accept="*/*")).status == 401
        assert (await stranger.request("GET", _filled(path), authorization="Bearer wrong")).status in (303, 401)
        if act:
            assert (
                await stranger.request("POST", _filled(path), b"act=pause", sec_fetch_site="same-origin")
            ).status == 401
    bearer = {"accept": "*/*", "authorization": "Bearer a-token-of-the-tests"}
    assert (await stranger.request("GET", "/metrics", **bearer)).status == 200


async def test_cross_site_requests_change_nothing(browser: Browser, mesh: Mesh) -> None:
    await mesh.enqueue("read", id="t-1")
    await browser.get("/tasks/t-1")
    word = re.findall(r'name="word" value="(\w+)"', browser.page.text)[0]
    body = f"act=cancel&sure=yes&word={word}".encode()
    refused = [
        await browser.request("POST", "/tasks/t-1", body, **FOREIGN),
        await browser.request("POST", "/tasks/t-1", body, sec_fetch_site="same-site"),
        await browser.request("POST", "/tasks/t-1", body, origin="http://127.0.0.1:9999"),
        await browser.request("POST", "/tasks/t-1", body),
        await browser.request("POST", "/tasks/t-1", b"act=cancel", sec_fetch_site="same-origin"),
        await browser.request("POST", "/tasks/t-1", b"act=cancel&word=0", sec_fetch_site="same-origin"),
        await browser.request("POST", "/login", b"token=a-token-of-the-tests", **FOREIGN),
        await browser.request("POST", "/logout", body, **FOREIGN),
    ]
    assert [one.status for one in refused] == [403] * 8
    assert (await browser.request("POST", "/tasks/t-1", b"x" * 1_100_000, sec_fetch_site="same-origin")).status == 413
    await browser.request("GET", f"/tasks/t-1?act=cancel&word={word}")
    assert (await mesh.queue.record("t-1")).state == "queued"
    # An older browser, which says from which page it comes.
    assert (await browser.request("POST", "/tasks/t-1", body, origin="http://127.0.0.1:8080")).status == 303
    assert (await mesh.queue.record("t-1")).state == "cancelled"


@pytest.mark.parametrize(
    "host", ["evil.example", "127.0.0.1.evil.example:8080", "localhost.", "[::2]:8080", "x:127.0.0.1"]
)
async def test_unknown_host_header_gets_421(browser: Browser, host: str) -> None:
    browser.host = host
    assert (await browser.request("GET", "/")).status == 421
    assert (await browser.request("GET", "/static/console.css")).status == 421


async def test_extra_host_names_can_be_allowed(mesh: Mesh) -> None:
    browser = Browser(application_of(Console(mesh, Access(hosts=["Mesh.example.com"]))), host="mesh.example.com")
    assert (await browser.request("GET", "/login")).status == 200
    for host in ("localhost:1", "127.0.0.1", "[::1]:8080"):
        browser.host = host
        assert (await browser.request("GET", "/login")).status == 200


async def test_every_response_has_the_security_headers(browser: Browser) -> None:
    for path in ("/", "/tasks/none", "/nowhere", "/login", "/metrics", "/static/console.css"):
        headers = (await browser.request("GET", path)).headers
        assert {name: headers[name] for name in HEADERS} == HEADERS, path
    assert "unsafe" not in HEADERS["content-security-policy"]


async def test_login_does_not_redirect_to_another_site(stranger: Browser) -> None:
    for to in ("//evil.example", "https://evil.example", "/\\evil.example", "javascript:alert(1)", "/\t/evil.example"):
        answer = await stranger.submit("/login", token="a-token-of-the-tests", to=to)
        assert 'url=/"' in answer.text, to


def test_templates_escape_everything_and_load_no_external_resources() -> None:
    """Escaping cannot be turned off, no script or style stands in a page, and nothing is loaded from elsewhere."""
    for path in (WEB / "templates").iterdir():
        text = path.read_text()
        assert not re.search(r"\|\s*safe|autoescape|<script>|<style|\sstyle=|\son\w+=|https?://", text), path.name
    for path in WEB.rglob("*.py"):
        # That module escapes a form's values itself.
        assert "Markup(" not in path.read_text() or path.name == "form_text.py", path.name
    assets = list((WEB / "static").iterdir())
    assert sum(path.stat().st_size for path in assets) < 120_000
    for path in assets:
        assert not re.search(r"https?://(?!www\.w3\.org/2000/svg)", path.read_text()), path.name


async def test_access_is_granted_only_if_the_identify_callback_returns_a_user_name(mesh: Mesh) -> None:
    """Nothing but a name lets somebody in, whatever mistake the function has."""

    async def late(_: object) -> str | None:
        return None

    async def ada(_: object) -> str | None:
        return "ada"

    for identify, status in (
        (late, 403),
        (ada, 200),
        (lambda _: None, 403),
        (lambda _: "", 403),
        (lambda _: True, 403),
    ):
        browser = Browser(create_app(mesh, identify=identify))  # type: ignore[arg-type]
        assert (await browser.request("GET", "/")).status == status
        assert (await browser.request("GET", "/login")).status in (403, 404)


async def test_read_only_user_can_view_pages_but_gets_403_for_actions(mesh: Mesh) -> None:
    await mesh.enqueue("read", id="t-1")
    access = Access("a-token-of-the-tests", viewer_token="a-token-of-viewers")
    viewer = Browser(application_of(Console(mesh, access)))
    await viewer.get("/tasks/t-1")
    page = await viewer.submit("/login", token="a-token-of-viewers", name="vera", to="/tasks/t-1")
    assert "vera" in (await viewer.get("/tasks/t-1")).text
    assert viewer.page.text.count('method="post"') == 1  # to leave
    assert page.status == 200
    refused = await viewer.submit("/tasks/t-1", act="cancel")
    assert (refused.status, "read-only access" in refused.text) == (403, True)
    bearer = {"accept": "*/*", "authorization": "Bearer a-token-of-viewers"}
    assert (await Browser(viewer.app).request("GET", "/metrics", **bearer)).status == 200
    # The same cookie is of no use where the viewers' token is another one.
    other = Access("a-token-of-the-tests", viewer_token="another-token-of-viewers")
    viewer.app = application_of(Console(mesh, other))
    assert (await viewer.request("GET", "/")).status == 303
    embedded = Browser(create_app(mesh, identify=lambda _: Viewer("vera")))
    await embedded.get("/tasks/t-1")
    assert (await embedded.submit("/tasks/t-1", act="cancel")).status == 403
    assert (await mesh.queue.record("t-1")).state == "queued"


def test_console_without_valid_access_rules_raises_config_error() -> None:
    with pytest.raises(ConfigError, match="needs token="):
        create_app(Mesh("memory://x", "mesh", shards=None, patience=None, name="x", unsafe=False))
    with pytest.raises(ConfigError, match="5 characters"):
        Access("short")
    with pytest.raises(ConfigError, match="the same token"):
        Access("a-token-of-the-tests", viewer_token="a-token-of-the-tests")


async def test_a_valid_bearer_token_works_with_any_host_name(stranger: Browser, mesh: Mesh) -> None:
    """Prometheus scrapes pods by their address."""
    stranger.host = "10.244.1.7:8080"
    bearer = "Bearer a-token-of-the-tests"
    assert "streammesh_agents" in (await stranger.request("GET", "/metrics", authorization=bearer)).text
    assert (await stranger.request("GET", "/metrics", authorization=f"{bearer}x")).status == 421
    assert (await stranger.request("GET", "/metrics")).status == 421
    assert (await stranger.request("POST", "/limits", authorization=bearer)).status == 421
    # With identify=, the token only signs forms.
    stranger.app = create_app(mesh, token="a-token-of-the-tests", identify=lambda _: "ada")
    assert (await stranger.request("GET", "/metrics", authorization=bearer)).status == 421


@pytest.mark.parametrize(
    ("allowed", "host"),
    [
        ("mesh.example.com:8443", "mesh.example.com:8443"),
        ("[fd00::7]:8443", "[fd00::7]:8443"),
        ("fd00::7", "[fd00::7]:8080"),
    ],
)
async def test_an_allowed_host_may_have_a_port(mesh: Mesh, allowed: str, host: str) -> None:
    browser = Browser(application_of(Console(mesh, Access(hosts=[allowed]))), host=host)
    assert (await browser.request("GET", "/login")).status == 200
