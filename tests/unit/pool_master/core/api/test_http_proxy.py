"""Validation of the pool's HTTP proxy setting."""

import pytest

from pool_master.core.api.http_proxy import changed_proxy
from shared.xenapi.errors import InvalidValue

CURRENT = {"url": "http://proxy:3128", "user": "pool", "exceptions": "", "password_id": "old"}


@pytest.mark.parametrize(
    ("key", "value"),
    [
        *(("url", x) for x in ("http://a:hush@proxy:1", "https://proxy:1", "http://proxy")),
        *(("url", x) for x in ("http://proxy:0", "http://proxy:65536", "http://[:::]:1")),
        *(("exceptions", x) for x in ("*", "a:80", "http://a:hush@b", "10.0.0.0/33", "a," * 201)),
        *(("password", "hush\n"), ("password", "hush" * 64), ("user", "a:hush"), ("hush", "")),
    ],
)
def test_an_invalid_value_is_refused_without_being_repeated(key: str, value: str) -> None:
    with pytest.raises(InvalidValue) as refusal:
        changed_proxy(CURRENT, {"password": "hush", key: value}, password_id="new")
    assert "hush" not in str(refusal.value.description)


def test_the_password_is_kept_only_for_the_same_proxy_and_user() -> None:
    changes = {"url": "http://Proxy:3128/", "exceptions": "*.Lan, .lan 10.1.2.3/8", "password": ""}
    kept = changed_proxy(CURRENT, changes, password_id="new")
    assert kept == CURRENT | {"exceptions": "lan,10.0.0.0/8"}
    for change in ({"url": "http://[fd00::1]:3128"}, {"user": "other"}):
        with pytest.raises(InvalidValue, match="password for this proxy"):
            changed_proxy(CURRENT, change, password_id="new")
    assert "password_id" not in changed_proxy(CURRENT, {"user": ""}, password_id="new")
