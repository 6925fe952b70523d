"""Creates the SRs and the VM of a move under AppArmor."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import pytest

from deploy.lab.preflight import lab_unavailable_reason
from tests.e2e.lab.nomads import Nomad, Place, Site
from tests.support.linux.machine import LinuxMachine
from tests.support.linux.san_pool import SanPool, wait_until

MARKS: Final = [
    pytest.mark.lab,
    pytest.mark.nats,
    pytest.mark.nightly,
    pytest.mark.timeout(5400),
    pytest.mark.skipif(bool(lab_unavailable_reason()), reason="needs root and namespaces"),
]
# Faster ticks would take the CPU from the host's programs.
TICK_MS: Final = 1_000


def create_local_sr(pool: SanPool, machine: LinuxMachine, kind: str, **config: str) -> Place:
    host = pool.host_ref(machine)
    return Place(host, pool.call("SR.create", host, config, "0", kind, "", kind, "user", False, {}))


@contextmanager
def confined_nomad(pool: SanPool, site: Site, place: Place) -> Iterator[Nomad]:
    """Yield a new VM, which must have run under AppArmor on both hosts and be deleted afterwards."""
    nomad = Nomad.create(site, place, tick_ms=TICK_MS)
    yield nomad
    for host in pool.san.hosts:
        assert f'name="libvirt-{nomad.guest.uuid}"' in host.check("dmesg | grep profile_load")
    wait_until(lambda: not site.api.VDI.get_all(), "all images are deleted")
