"""The boot check criteria of a restored VM, which come from untrusted VM settings."""

import pytest

from shared.settings.definitions import BACKUP_EXPECT, READY_PORT
from vmpool.backup.restore.verify import (
    CONSOLE_BYTES_MAX,
    DEFAULT_PORTS,
    resolve_boot_criteria,
)
from vmpool.client.errors import UsageError


def test_the_vm_settings_override_the_default_boot_criteria() -> None:
    pattern, ports = resolve_boot_criteria({}, "", 0)
    assert pattern.search(b"Debian 12 db ttyS0\r\n\r\ndb login: ")
    assert ports == DEFAULT_PORTS
    own, ports = resolve_boot_criteria(
        {BACKUP_EXPECT.key: r"ready \d+", READY_PORT.key: "5432"}, "", 0
    )
    assert own.search(b"up\nready 12")
    assert not own.search(b"db login: ")
    assert ports == (5432,)


def test_no_user_pattern_causes_catastrophic_backtracking() -> None:
    pattern, _ = resolve_boot_criteria({BACKUP_EXPECT.key: "(.|.)*never"}, "", 0)
    assert pattern.search(b"x" * CONSOLE_BYTES_MAX) is None


@pytest.mark.parametrize("text", ["(", r"(a)\1", "(?=a)", "((a{100}){100}){100}"])
def test_an_invalid_pattern_is_rejected(text: str) -> None:
    with pytest.raises(UsageError, match="is not a valid regular expression"):
        resolve_boot_criteria({BACKUP_EXPECT.key: text}, "", 0)
