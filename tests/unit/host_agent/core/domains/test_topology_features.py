"""Only the CPU features that follow from the topology are adapted to another QEMU."""

from typing import Final

import pytest
from defusedxml.ElementTree import fromstring

from host_agent.core.domains.topology_features import QemuHost, adapt_cookie
from host_agent.core.incoming_migration.calls import Procedure, read_call
from host_agent.core.incoming_migration.definitions import with_adapted_cpu
from tests.support.lab.libvirt_calls import migration_call

OLD: Final = QemuHost(version=(7, 2, 22), cpu_vendor="AMD")
NEW: Final = QemuHost(version=(10, 0, 0), cpu_vendor="AMD")
NEW_INTEL: Final = QemuHost(version=(10, 0, 0), cpu_vendor="Intel")
KVM, EMULATED = "<domain type='kvm'/>", "<domain type='qemu'/>"


def a_cpu(features: str, topology: str = "sockets='1' cores='16' threads='1'") -> str:
    """Return the XML of a running guest's CPU. A feature with "!" is disabled."""
    listed = "".join(
        f"<feature policy='{'disable' if '!' in name else 'require'}' name='{name.strip('!')}'/>"
        for name in features.split()
    )
    return (
        f"<cpu mode='custom' check='full'><model>qemu64</model><topology {topology}/>{listed}</cpu>"
    )


def checked_features(cookie: str) -> str:
    found = fromstring(cookie).iterfind("cpu[@check='full']/feature")
    return " ".join("!" * (x.get("policy") == "disable") + x.attrib["name"] for x in found)


@pytest.mark.parametrize(
    ("domain", "host", "before", "after"),
    [
        (KVM, NEW, "cmp_legacy aes !svm", "aes !svm ht cmp_legacy"),
        (KVM, NEW_INTEL, "!ht aes", "aes ht"),
        (EMULATED, NEW_INTEL, "aes", "aes ht cmp_legacy"),
        (KVM, OLD, "ht cmp_legacy aes !svm", "aes !svm"),
    ],
)
def test_a_migrating_guest_has_the_features_that_the_destination_reports(
    domain: str, host: QemuHost, before: str, after: str
) -> None:
    cookie = f"<qemu-migration>{a_cpu(before)}</qemu-migration>"
    data = migration_call(Procedure.PREPARE, {"destination_xml": domain}, cookie)
    adapted = read_call(with_adapted_cpu(data, read_call(data, ""), host), "")
    assert checked_features(adapted.cookie) == after


def test_a_cookie_without_a_cpu_gets_the_adapted_cpu_of_the_definition() -> None:
    cpu = a_cpu("aes", "sockets='2' cores='1' threads='2'")
    adapted = adapt_cookie("<cookie/>", f"<domain type='kvm'>{cpu}</domain>", NEW_INTEL)
    assert checked_features(adapted) == "aes ht"


@pytest.mark.parametrize(
    ("cpu", "host"),
    [
        (a_cpu("cmp_legacy"), OLD),
        (a_cpu("cmp_legacy ht"), NEW),
        (a_cpu("aes", "sockets='4' dies='1' cores='1' threads='1'"), NEW),
        ("<cpu mode='host-passthrough' check='none'><topology cores='2'/></cpu>", NEW),
        ("", NEW),
    ],
)
def test_a_cookie_that_the_host_accepts_is_not_changed(cpu: str, host: QemuHost) -> None:
    cookie = f"<cookie>{cpu}</cookie>"
    assert adapt_cookie(cookie, KVM, host) == cookie
