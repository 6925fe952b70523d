"""A guest keeps its hot-plugged memory and VCPUs on real hosts."""

import libvirt
import pytest

from tests.e2e.lab.marks import NEEDS_REAL_GUESTS
from tests.e2e.sdk.devices import a_disk, plugged
from tests.support.lab.guests import MIB, LabPool

pytestmark = NEEDS_REAL_GUESTS


@pytest.mark.nightly
def test_growth_survives_migration_revert_and_reset(stage: LabPool) -> None:
    api, guest = stage.api, stage.guest("grown")
    plugged(api, guest.vm, a_disk(api, stage.sr))
    api.VM.resize(guest.vm, str(256 * MIB), "1")
    api.VM.start_on(guest.vm, stage.hosts["host1"], False, False)
    guest.wait_for_output(r"tick 2 ")

    def assert_size(mib: int) -> None:
        host = stage.lab.hosts[api.VM.get_resident_on(guest.vm) == stage.hosts["host2"]]
        domain = libvirt.open(host.migrate_uri).lookupByUUIDString(api.VM.get_uuid(guest.vm))
        assert (domain.maxMemory() * 1024, domain.info()[3]) == (mib * MIB, 2)
        assert int(api.VM.get_memory_static_max(guest.vm)) == mib * MIB

    assert "No guest agent" in api.VM.resize(guest.vm, str(384 * MIB), "2")
    api.VM.pool_migrate(guest.vm, stage.hosts["host2"], {})
    assert_size(384)
    checkpoint = api.VM.checkpoint(guest.vm, "grown once")
    api.VM.resize(guest.vm, str(512 * MIB), "0")
    assert_size(512)
    api.VM.revert(checkpoint)
    api.VM.resume_on(guest.vm, stage.hosts["host1"], False, False)
    before = len(guest.output)
    api.VM.send_trigger(guest.vm, "reset")
    guest.wait_for_output(r"tick 2 ", after=before)
    assert_size(384)
    api.VM.hard_shutdown(guest.vm)
