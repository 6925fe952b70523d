"""The master's configuration."""

import pytest

from pool_master.config import MasterConfig
from shared.process.config import ConfigError


@pytest.mark.parametrize(
    ("listen", "uses_tls"),
    [
        ("127.0.0.1:80", False),
        ("127.8.0.3:80", False),
        ("[::1]:80", False),
        ("localhost:80", False),
        ("192.0.2.1:80", True),
        (":80", True),
        ("pool.example:80", True),
    ],
)
def test_automatic_tls_is_off_only_on_loopback(listen: str, *, uses_tls: bool) -> None:
    assert MasterConfig(listen=listen).uses_tls is uses_tls
    assert MasterConfig(listen=listen, tls="on").uses_tls


@pytest.mark.parametrize("listen", ["80", "host:", "host:-1", "host:65536", "host:8²"])
def test_an_address_without_a_valid_port_is_refused(listen: str) -> None:
    with pytest.raises(ConfigError, match="is not ADDRESS:PORT"):
        _ = MasterConfig(listen=listen).listen_address
