"""The push URL guard, with a fake resolver and a transport that reaches only the test's own receiver."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from streammesh.errors import ConfigError
from streammesh.gateway.problems import InvalidInput
from tests.gateway.push_receiver import PUBLIC, Receiver

pytestmark = pytest.mark.anyio
URL = "https://hooks.example.test/secret-path"


@pytest.fixture
async def receiver() -> AsyncIterator[Receiver]:
    async with Receiver() as started:
        yield started


async def test_push_connects_to_the_validated_ip_and_keeps_the_host_name_for_tls(receiver: Receiver) -> None:
    assert await receiver.targets().post(URL, {}, b"{}") == 204
    [request] = receiver.addressed
    assert str(request.url) == f"https://{PUBLIC}/secret-path"
    assert request.extensions["sni_hostname"] == receiver.received[0][0]["host"] == "hooks.example.test"
    assert receiver.resolved == ["hooks.example.test"]


async def test_push_url_that_is_not_on_the_allowlist_is_rejected_before_any_dns_lookup(receiver: Receiver) -> None:
    for url in (
        *("http://hooks.example.test/", "https://hooks.example.test:8443/", "https://hooks.example.test:0/"),
        *("https://example.test/", "https://notexample.test/", "https://hooks.example.test.other.test/"),
        *("https://user:secret@hooks.example.test/", "https://other.test/#hooks.example.test", "https://127.0.0.1/"),
        *("ftp://hooks.example.test/", "hooks.example.test", "", f"{URL}\r\nX: y", URL + "a" * 2048, "https://[::1"),
    ):
        with pytest.raises(InvalidInput) as raised:
            await receiver.targets().post(url, {}, b"{}")
        assert "secret" not in str(raised.value)
    assert receiver.resolved == receiver.addressed == []


async def test_host_is_rejected_if_any_of_its_addresses_is_not_public(receiver: Receiver) -> None:
    for address in (
        *("127.0.0.1", "10.1.2.3", "192.168.0.1", "169.254.7.7", "100.64.0.1", "0.0.0.0", "224.0.0.1", "192.0.0.99"),
        *("::1", "::", "fe80::1", "fd00::1", "ff0e::1", "2001::1", "64:ff9b:1::1"),
        *("::ffff:10.1.2.3", "2002:a01:203::", "64:ff9b::a01:203", "::10.1.2.3"),
    ):
        receiver.names["hooks.example.test"] = [PUBLIC, address]
        with pytest.raises(InvalidInput, match="only to public addresses"):
            await receiver.targets("hooks.example.test").post(URL, {}, b"{}")
        with pytest.raises(InvalidInput):
            await receiver.targets("*").post(f"https://{f'[{address}]' if ':' in address else address}/", {}, b"{}")
    assert receiver.addressed == []


async def test_public_ipv4_address_embedded_in_ipv6_is_allowed(receiver: Receiver) -> None:
    receiver.names["hooks.example.test"] = [f"::ffff:{PUBLIC}", f"64:ff9b::{PUBLIC}", "2002:5db8:d822::"]
    assert len(await receiver.targets().check(URL)) == 3


async def test_push_delivery_is_rejected_if_an_accepted_host_later_resolves_to_a_private_address(
    receiver: Receiver,
) -> None:
    targets = receiver.targets()
    await targets.check(URL)
    receiver.names["hooks.example.test"] = ["10.1.2.3"]
    with pytest.raises(InvalidInput):
        await targets.post(URL, {}, b"{}")
    assert receiver.addressed == []


async def test_push_to_a_private_ip_is_allowed_only_if_the_ip_or_its_network_is_on_the_allowlist(
    receiver: Receiver,
) -> None:
    own = f"http://127.0.0.1:{receiver.port}"
    assert await receiver.targets(own).post(f"{own}/events", {}, b"{}") == 204
    receiver.names["billing"] = ["10.1.2.3"]
    with pytest.raises(InvalidInput):
        await receiver.targets("http://billing:8000").check("http://billing:8000/")
    assert await receiver.targets("http://billing:8000", "10.1.0.0/16").check("http://billing:8000/")


async def test_a_redirect_is_not_followed(receiver: Receiver) -> None:
    receiver.statuses.append(307)
    assert await receiver.targets().post(URL, {}, b"{}") == 307
    assert len(receiver.received) == 1


async def test_invalid_patterns_are_rejected(receiver: Receiver) -> None:
    for pattern in ("http://*.example.test", "a*.example.test", "example.test/path", "a:99999", "", "10.0.0.0/8"):
        with pytest.raises(ConfigError):
            receiver.targets(pattern)
