"""Tests of the leader's decisions about the volumes and RBD clients of an SR in Ceph (I42, I46)."""

from typing import Any, Final

import pytest

from pool_master.core.log import events as ev
from pool_master.core.log import sr_access_events as aev
from pool_master.core.log.ha_events import HostBootAccepted
from pool_master.core.log.storage_events import SrForgotten
from pool_master.core.rules.storage.sr_access import lacks_reservations, unpreemptible_accesses
from pool_master.core.storage import ceph_access
from pool_master.core.storage.reservation_keys import connected_hosts
from pool_master.core.storage.sr_access import decide_sr_request
from shared.hardware.host_conditions import Dependency
from shared.protocol.codec import decode, encode
from shared.protocol.machine import MachineIdentity
from shared.protocol.sr_access import (
    CLIENTS_PER_VOLUME_MAX,
    BlocklistResult,
    SrRequest,
    SrResponse,
    Verdict,
)
from tests.support.facts import VM, a_pool, condition_began, host_ref, vm_created, vm_started
from tests.support.spec import given
from tests.support.storage import SR, SR_UUID, an_sr, vbd_created, vdi_created

DISK: Final = vdi_created().location
GRANTED: Final = Verdict()
GUEST, TOOL, IDLE_TOOL = "192.0.2.1:0/11", "192.0.2.1:0/12", "192.0.2.1:0/13"
MIRROR_DAEMON: Final = "192.0.2.77:0/14"


def booted(number: int, boot_id: str) -> ev.Event:
    return HostBootAccepted(host=host_ref(number), machine=MachineIdentity(boot_id=boot_id))


def lost(*survivors: Any) -> ev.Event:
    return ev.HostDeclaredDead(host=host_ref(1), evidence="no lease", survivors=survivors)


class Ceph:
    """A pool of three hosts, in which the first has DISK open with the client GUEST."""

    def __init__(self) -> None:
        self.example = given(
            *a_pool(3),
            *(booted(number, "first") for number in (1, 2, 3)),
            *an_sr(1, 2, 3, type="rbd"),
            *(vdi_created(), vm_created(), vbd_created()),
        )
        self.pool, self.given = self.example.pool, self.example.and_given
        assert self.claim(1, clients={DISK: (GUEST,)}).claims == (GRANTED,)

    def ask(self, number: int, **fields: Any) -> SrResponse:
        request = SrRequest(sr_uuid=SR_UUID, term=self.pool.term, **fields)
        context = self.example.next_context("SrRequest")
        events, response = decide_sr_request(self.pool, host_ref(number), request, context)
        self.example.record(events)
        assert response.term == self.pool.term
        return decode(encode(response), SrResponse)

    def claim(self, number: int, **fields: Any) -> SrResponse:
        return self.ask(number, active={DISK: True}, claims=({DISK: True},), **fields)

    def obey(self, number: int, response: SrResponse, **found: Any) -> SrResponse:
        results = tuple(BlocklistResult(order=order, **found) for order in response.blocklist)
        return self.claim(number, blocklisted=results)


def ordered(response: SrResponse) -> list[str]:
    return [client for order in response.blocklist for client in order.clients]


def test_a_dead_hosts_image_is_granted_only_after_its_recorded_client_is_blocklisted() -> None:
    ceph = Ceph()
    ceph.given(lost())
    response = ceph.claim(2)
    assert (response.claims[0].error[1], ordered(response)) == ("DISK_LOCKED", [GUEST])
    assert ceph.claim(2) == response
    assert ceph.obey(2, response).claims == (GRANTED,)
    assert ceph.ask(3).renew == (GUEST,)


def test_the_lock_owner_and_the_dead_hosts_watchers_are_blocklisted_but_no_foreign_one() -> None:
    ceph = Ceph()
    ceph.given(lost())
    first = ceph.claim(2)
    second = ceph.obey(2, first, owners=(TOOL,), watchers=(IDLE_TOOL, MIRROR_DAEMON))
    assert ordered(second) == [GUEST, TOOL, IDLE_TOOL]
    assert ceph.obey(2, first).claims != (GRANTED,)
    assert ceph.obey(2, second, watchers=(MIRROR_DAEMON,)).claims == (GRANTED,)
    events = [recorded.event for recorded in ceph.example.log]
    assert [x.reason for x in events if isinstance(x, aev.VolumeRevoked)] == [
        "host-2 waits for the volume",
        "the image has clients that the host has not reported",
    ]
    (fenced,) = (x for x in events if isinstance(x, aev.VolumeFenced))
    assert fenced.evidence == "host-2 confirms that the OSDs reject its clients"


def test_a_late_result_cannot_blocklist_the_restarted_guest() -> None:
    ceph = Ceph()
    ceph.given(lost())
    late = ceph.claim(3)
    assert ceph.obey(2, ceph.claim(2)).claims == (GRANTED,)
    response = ceph.obey(3, late, owners=("192.0.2.2:0/21",))
    assert (response.blocklist, response.renew) == ((), (GUEST,))


@pytest.mark.parametrize("is_isolated", [False, True])
def test_a_guest_that_may_run_is_never_blocklisted(is_isolated: bool) -> None:
    ceph = Ceph()
    ceph.given(vm_started(), *[lost(VM)] * is_isolated)
    response = ceph.claim(2)
    assert (response.claims[0].error[1], response.renew) == ("DISK_LOCKED", ())


def test_a_live_host_is_awaited_and_its_record_ends_with_its_last_volume() -> None:
    ceph = Ceph()
    response = ceph.claim(2)
    assert (response.claims[0].error[1], response.renew) == ("DISK_LOCKED", ())
    ceph.ask(1)
    assert SR_UUID not in ceph.pool.sr_access
    assert ceph.claim(2).claims == (GRANTED,)


def test_a_dead_host_cannot_get_a_new_client_recorded() -> None:
    ceph = Ceph()
    ceph.given(lost())
    response = ceph.claim(1, clients={DISK: (TOOL,)})
    assert response.access is not None
    assert (response.access.error[-1], response.claims) == ("host-1 is not live", ())


def test_a_host_that_returns_during_its_fencing_waits_for_that_order() -> None:
    ceph = Ceph()
    ceph.given(lost())
    ceph.claim(2)
    ceph.given(ev.HostBecameLive(host=host_ref(1)))
    response = ceph.claim(1)
    assert (response.claims != (GRANTED,), ordered(response)) == (True, [GUEST])


def test_an_entry_is_retired_only_when_its_host_has_closed_the_image() -> None:
    ceph = Ceph()
    ceph.given(lost())
    assert ceph.obey(2, ceph.claim(2)).retire == {}
    ceph.given(ev.HostBecameLive(host=host_ref(1)))
    assert ceph.ask(1, active={DISK: True}, clients={DISK: (GUEST,)}).retire == {}
    assert ceph.claim(2).claims == (GRANTED,)
    assert ceph.ask(1).retire == {GUEST: ceph_access.CLOSED_CLIENT_LIFETIME_S}
    assert ceph.ask(1, retired=(GUEST,)).renew == ()


def test_a_new_boot_fences_the_old_one_and_leaves_its_entries_for_a_year() -> None:
    ceph = Ceph()
    ceph.given(booted(1, "second"))
    response = ceph.ask(1)
    assert (ordered(response), response.retire) == ([GUEST], {})
    assert ceph.obey(1, response).retire == {GUEST: ceph_access.ENDED_BOOT_LIFETIME_S}


def test_a_record_in_ceph_needs_no_operator_and_does_not_keep_the_sr() -> None:
    pool = Ceph().pool
    assert unpreemptible_accesses(pool, host_ref(1)) == []
    assert not lacks_reservations(pool, SR_UUID)
    assert connected_hosts(pool, SR_UUID) == []


@pytest.mark.parametrize("address", ["192.0.2.1", "192.0.2.1:0/0", "[::1]:0/0", "10.0.0.0/8", ""])
def test_a_request_with_more_than_a_single_client_in_an_address_is_discarded(address: str) -> None:
    assert SrRequest(sr_uuid="a", term=1, clients={DISK: (GUEST, "[fd00::1]:0/7")}).is_within_limits
    assert not SrRequest(sr_uuid="a", term=1, clients={DISK: (address,)}).is_within_limits


def test_the_limit_on_clients_drops_none_that_the_host_still_reports() -> None:
    ceph = Ceph()
    for nonce in range(100, 100 + CLIENTS_PER_VOLUME_MAX):
        ceph.claim(1, clients={DISK: (GUEST, f"192.0.2.1:0/{nonce}")})
    ceph.given(lost())
    clients = ordered(ceph.claim(2))
    assert (GUEST in clients, len(clients)) == (True, CLIENTS_PER_VOLUME_MAX)


@pytest.mark.parametrize(
    ("dependency", "has_guest", "clients"),
    [
        (Dependency.HYPERVISOR, False, [GUEST]),
        (Dependency.HYPERVISOR, True, []),
        (Dependency.STORAGE, False, []),
    ],
)
def test_a_live_host_is_blocklisted_only_if_it_cannot_tell_that_it_has_closed_an_unused_image(
    dependency: Dependency, has_guest: bool, clients: list[str]
) -> None:
    ceph = Ceph()
    ceph.given(*[vm_started()] * has_guest, condition_began(host_ref(1), dependency))
    assert ordered(ceph.claim(2)) == clients


def test_a_writer_is_recorded_before_its_client_is_known() -> None:
    ceph = Ceph()
    ceph.ask(1)
    assert ceph.ask(3, claims=({DISK: False},)).claims == ceph.claim(2).claims == (GRANTED,)
    assert ceph.claim(1).claims[0].error[-1] == "host-2 has not closed the image yet"


def test_any_host_fences_a_removed_one_but_not_the_old_boot_of_another() -> None:
    ceph = Ceph()
    ceph.given(booted(1, "second"))
    assert ordered(ceph.ask(2)) == []
    ceph.given(lost(), ev.HostForgotten(host=host_ref(1)))
    assert ordered(ceph.ask(2)) == [GUEST]
    assert "clients of a removed host" in ceph.claim(2).claims[0].error[-1]


@pytest.mark.parametrize("is_running", [False, True])
def test_the_clients_of_the_other_end_of_a_migration_are_spared(is_running: bool) -> None:
    ceph, other = Ceph(), "192.0.2.2:0/21"
    access: dict[str, Any] = {"host": host_ref(2), "sr_uuid": SR_UUID, "boot_id": "first"}
    ceph.given(aev.RbdClientsRecorded(clients={DISK: (other,)}, **access), booted(1, "second"))
    ceph.given(*[vm_started(host=host_ref(2))] * is_running)
    (order,) = ceph.ask(1).blocklist
    response = ceph.ask(1, blocklisted=(BlocklistResult(order=order, owners=(other, TOOL)),))
    assert ordered(response) == ([] if is_running else [GUEST, TOOL])


def test_an_order_is_sent_only_to_a_host_that_waits_and_has_a_new_serial_each_time() -> None:
    ceph = Ceph()
    ceph.given(lost())
    first = ceph.claim(2)
    assert first.claims[0].error[2:] == (
        DISK,
        "the RBD clients of host-1 have not been blocklisted yet",
    )
    other = ceph.ask(3, claims=({"other": True},))
    assert (other.term, other.claims, other.blocklist) == (ceph.pool.term, (GRANTED,), ())
    assert ceph.obey(2, first, owners=(TOOL,)).blocklist[0].serial > first.blocklist[0].serial


def test_a_host_adds_to_its_own_clients_but_not_those_of_another_host_or_a_closed_image() -> None:
    ceph = Ceph()
    ceph.ask(2, active={DISK: True}, clients={DISK: (GUEST,), "closed": ("192.0.2.2:0/21",)})
    ceph.claim(1, clients={DISK: (TOOL,)})
    assert [x.clients for x in ceph.pool.sr_access[SR_UUID]] == [{DISK: (GUEST, TOOL)}]


def test_an_open_order_or_another_hosts_report_does_not_decide_an_entrys_retirement() -> None:
    ceph = Ceph()
    ceph.ask(1, active={DISK: True, "second": True}, clients={"second": (TOOL,)})
    ceph.given(booted(1, "second"))
    _, second = ceph.ask(1).blocklist
    response = ceph.ask(1, blocklisted=(BlocklistResult(order=second),))
    assert response.retire == {TOOL: ceph_access.ENDED_BOOT_LIFETIME_S}
    assert ceph.ask(2, retired=(TOOL,)).renew == (GUEST, TOOL)


def test_the_records_of_a_forgotten_sr_are_still_decided_as_ceph_records() -> None:
    ceph = Ceph()
    ceph.given(SrForgotten(sr=SR), lost())
    assert ordered(ceph.claim(2)) == [GUEST]


def test_no_volume_is_revoked_for_a_claim_that_a_surviving_guest_blocks_anyway() -> None:
    ceph, both = Ceph(), {"unused": True, DISK: True}
    ceph.ask(1, active=both, clients={"unused": (TOOL,)})
    ceph.given(vm_started(), lost(VM))
    response = ceph.ask(2, claims=(both,))
    why = "a guest or an operation on host-1 uses the image"
    assert (response.claims[0].error[2:], response.blocklist) == ((DISK, why), ())


def test_a_guest_on_a_host_that_has_not_opened_the_image_does_not_spare_its_lock_owner() -> None:
    ceph = Ceph()
    ceph.ask(3, claims=({"other": True},))
    ceph.given(lost(), vm_started(host=host_ref(3)))
    assert ordered(ceph.obey(2, ceph.claim(2), owners=(TOOL,))) == [GUEST, TOOL]
