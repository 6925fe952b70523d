"""Validation of migration destinations.

Without it, libvirt would run programs and open files that another host names.
"""

import pytest

from host_agent.core.domains.migration_destinations import is_destination, is_migration_address


@pytest.mark.parametrize(
    "uri",
    [
        "qemu+tls://n1.example.org/system",
        "qemu+tcp://10.0.0.1:16509/system",
        "qemu+ssh://vmpool@n1/system",
        "qemu+tls://[fd00::1]/system",
    ],
)
def test_another_hosts_libvirt_is_a_destination(uri: str) -> None:
    assert is_destination(uri)


@pytest.mark.parametrize(
    "uri",
    [
        "",
        "qemu:///system",
        "xen://n1/",
        "qemu+ext:///system?command=/shared/evil",
        "qemu+ssh://n1/system?command=/shared/evil",
        "qemu+tls://n1/system?no_verify=1",
        "qemu+ssh://-oProxyCommand=evil/system",
        "qemu+unix:///system?socket=/tmp/evil",
        "qemu+tls://n1/system\n",
    ],
)
def test_a_uri_that_names_a_program_file_or_option_is_no_destination(uri: str) -> None:
    assert not is_destination(uri)


def test_a_migration_address_cannot_name_a_file() -> None:
    assert all(map(is_migration_address, ("", "10.0.0.1", "n1", "tcp://n1:49152", "fd00::1")))
    assert not any(map(is_migration_address, ("unix:///tmp/x", "exec:evil", "n1?x=1", "-x")))
