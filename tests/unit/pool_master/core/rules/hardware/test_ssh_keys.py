"""A guest gets each SSH key as one intact line, or the text is refused without being quoted."""

import pytest
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from pool_master.core.rules.hardware.ssh_keys import KEYS_MAX, parse_ssh_keys
from tests.support.ssh_keys import KEY_DATA, SSH_KEY

RESTRICTED = f'from="192.0.2.0/24",command="ssh-agent \\"a b\\"",no-pty {SSH_KEY}'
PUTTY = f"""---- BEGIN SSH2 PUBLIC KEY ----\r
Comment: "a long \\\r
comment"\r
{KEY_DATA[:64]}\r
{KEY_DATA[64:]}\r
---- END SSH2 PUBLIC KEY ----\r
"""


@pytest.mark.parametrize(
    ("text", "keys"),
    [
        (f"\ufeff{SSH_KEY}\r\n\ufeff {SSH_KEY} \r", (SSH_KEY, SSH_KEY)),
        (f"# team\n\n{RESTRICTED}\n", (RESTRICTED,)),
        (PUTTY + SSH_KEY, (f"ssh-ed25519 {KEY_DATA}", SSH_KEY)),
    ],
)
def test_each_way_to_save_keys_gives_one_line_per_key(text: str, keys: tuple[str, ...]) -> None:
    assert parse_ssh_keys(text) == keys


def test_a_key_of_each_type_is_refused_wherever_it_is_cut_off() -> None:
    others = rsa.generate_private_key(65537, 1024), ec.generate_private_key(ec.SECP256R1())
    lines = [x.public_key().public_bytes(Encoding.OpenSSH, PublicFormat.OpenSSH) for x in others]
    for line in (f"ssh-ed25519 {KEY_DATA}", *map(bytes.decode, lines)):
        assert parse_ssh_keys(line) == (line,)
        for length in range(line.index(" "), len(line)):
            with pytest.raises(ValueError, match="incomplete"):
                parse_ssh_keys(line[:length])


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        (f"{SSH_KEY}\nhunter2", "not a public key .* in line 2"),
        (f"host.example {SSH_KEY}", "not a public key"),
        (f"ssh-rsa {KEY_DATA}", "damaged"),
        (f"ssh-ed25519 {KEY_DATA[:30]}…{KEY_DATA[30:]}", "damaged"),
        (SSH_KEY * 2, "several keys"),
        (f"ssh-new {KEY_DATA}", "unknown type"),
        (f"ssh-ed25519-cert-v01@openssh.com {KEY_DATA}", "certificate"),
        ("-----BEGIN OPENSSH PRIVATE KEY-----\nhunter2", "a private key"),
        ("PuTTY-User-Key-File-3: ssh-ed25519\nhunter2", "a private key"),
        (f"{SSH_KEY}\n" * (KEYS_MAX + 1), "more than"),
    ],
    ids=lambda text: text[:30],
)
def test_text_that_gives_no_login_is_refused(text: str, cause: str) -> None:
    with pytest.raises(ValueError, match=cause) as raised:
        parse_ssh_keys(text)
    assert "hunter2" not in str(raised.value)
