"""Rules of security groups have one spelling, and a malformed one names its cause."""

import pytest

from shared.network.security_rules import parse_rule


@pytest.mark.parametrize(
    ("typed", "stored"),
    [
        ("out any", "out any"),
        ("  IN\tTCP  443, 80 ", "in tcp 80,443"),
        ("in 6 80-90,85-100,101", "in tcp 80-101"),
        ("in udp 53-53 from 192.0.2.7", "in udp 53 from 192.0.2.7/32"),
        ("out 58 to 2001:DB8:0::/32 , 2001:db8::/32", "out icmp to 2001:db8::/32"),
        ("in 89 from 0.0.0.0/0,::/0", "in 89 from 0.0.0.0/0,::/0"),
    ],
)
def test_a_rule_has_one_spelling(typed: str, stored: str) -> None:
    assert str(parse_rule(typed)) == stored
    assert parse_rule(stored) == parse_rule(typed)


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("", "expected a rule"),
        ("allow tcp 22", "expected a rule"),
        ("in tcp 22; flush ruleset", "expected a rule"),
        ("in tcp \N{ARABIC-INDIC DIGIT THREE}", "expected a rule"),
        ("in http", "the protocol is"),
        ("in 256", "the protocol is"),
        ("in icmp 8", "have ports"),
        ("in any 22", "have ports"),
        ("in tcp 0", "neither a port"),
        ("in tcp 65536", "neither a port"),
        ("in tcp 90-80", "neither a port"),
        ("in tcp 22,", "neither a port"),
        ("in tcp to 192.0.2.1", "with 'from'"),
        ("in tcp from 192.0.2.1/24", "write 192.0.2.0/24 for the network, or 192.0.2.1 for one"),
        ("in tcp from 192.0.2.0/33", "not a prefix"),
        ("in tcp from 192.0.2.0/0.0.0.255", "not a prefix"),
        ("in tcp from fe80::1%eth0", "not a prefix"),
        ("in tcp from example.org", "not a prefix"),
        ("in tcp " + "1," * 100_000, "at most 1000 characters"),
    ],
    ids=lambda text: text[:40],
)
def test_a_malformed_rule_is_refused(text: str, cause: str) -> None:
    with pytest.raises(ValueError, match=cause):
        parse_rule(text)
