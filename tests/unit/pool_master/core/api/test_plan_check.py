"""Every API method keeps the failover plan, unless it is exempt (I52)."""

from typing import Any, Final

import pytest

from pool_master.core.api.classes import method_table
from pool_master.core.api.plan_check import EXEMPTIONS
from pool_master.core.log import events as ev
from shared.xenapi.refs import SrRef, derive_ref
from tests.support.facts import HOST_2, POOL, VM, a_pool, host_uuid, running
from tests.support.spec import Example, given
from tests.support.storage import OTHER_VDI, an_sr, vbd_created, vbd_record, vdi_created
from tests.unit.pool_master.core.ha.reservations import tolerating
from tests.unit.pool_master.core.ha.restarts import BREAKS_PLAN, ENABLED, PROTECTED

LOCAL: Final = SrRef(derive_ref("local", "SR"))
SR_NOT_SHARED: Final = "HA_CONSTRAINT_VIOLATION_SR_NOT_SHARED"
LOCAL_DISK: Final = vbd_record(vdi=OTHER_VDI, userdevice="1")


def protected(*facts: ev.Event) -> Example:
    """A protected VM with a shared disk on the first of three hosts, which also has a local SR."""
    created, started = running(**PROTECTED)
    shared = (*an_sr(1, 2, 3), vdi_created(), created, vbd_created(), started)
    local = (*an_sr(1, sr=LOCAL), vdi_created(OTHER_VDI, sr=LOCAL))
    return given(*a_pool(3), *shared, *local, *facts, ENABLED, tolerating(1))


def test_every_exemption_names_a_method_with_a_decision() -> None:
    assert {*EXEMPTIONS} <= {name for name, (_, x) in method_table().items() if x.decide}


@pytest.mark.parametrize(
    "remedy",
    [("VM.set_ha_restart_priority", VM, ""), ("pool.set_ha_allow_overcommit", POOL, True)],
    ids=lambda x: x[0],
)
def test_a_protected_vm_gets_a_local_disk_only_after_a_remedy(remedy: tuple[Any, ...]) -> None:
    example = protected().when_called("VBD.create", LOCAL_DISK).then_refused(SR_NOT_SHARED, LOCAL)
    example.when_called(*remedy).then_apply().when_called("VBD.create", LOCAL_DISK).then_apply()


def test_an_sr_is_not_blamed_if_another_host_has_it() -> None:
    example = protected(*an_sr(1, 2, sr=LOCAL)).when_called("VBD.create", LOCAL_DISK).then_apply()
    only_here = ("VM.add_to_other_config", VM, "allowed-hosts", host_uuid(1))
    example.when_called(*only_here).then_refused(BREAKS_PLAN)
    example.when_called("host.disable", HOST_2).then_refused(BREAKS_PLAN)
