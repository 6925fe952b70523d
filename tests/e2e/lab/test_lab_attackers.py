"""Attacks on a real guest and its disk, by a read-only user or from the hosts' network."""

import contextlib
import socket
from typing import Final

import pytest
import XenAPI

from deploy.lab.guest import real_guests_unavailable_reason
from pool_master.core.api.classes import method_table
from shared.xenapi.enums import Role
from tests.e2e.cluster.attackers import PASSWORD, REFUSED, add_onlooker, asked, paths
from tests.e2e.sdk.devices import a_disk, plugged
from tests.support.lab.guests import LabPool
from tests.support.pool import refusal

REASON: Final = real_guests_unavailable_reason()
pytestmark = [
    pytest.mark.lab,
    pytest.mark.libvirt,
    pytest.mark.nats,
    pytest.mark.nightly,
    pytest.mark.skipif(REASON is not None, reason=str(REASON)),
]


def test_a_read_only_user_reaches_no_guest_no_console_and_no_disk(stage: LabPool) -> None:
    api, guest = stage.api, stage.guest("in-danger")
    disk = a_disk(api, stage.sr)
    plugged(api, guest.vm, disk)
    api.VM.start_on(guest.vm, stage.hosts["host1"], False, False)
    guest.wait_for_output(r"tick 2 ")
    add_onlooker(api)
    session = XenAPI.Session(stage.pool.server, ignore_ssl=True)
    session.xenapi.login_with_password("onlooker", PASSWORD, "2.21", "tests")

    # when: it calls every API method that needs another role, with the guest's own references
    allowed = [
        name
        for name, (_, message) in method_table().items()
        if message.role != Role.READ_ONLY
        and refusal(session.xenapi.__getattr__(name), guest.vm)[0] != "RBAC_PERMISSION_DENIED"
    ]
    session("close")()
    # and: it tries every HTTP endpoint that serves contents
    uuids = (api.VM.get_uuid(guest.vm), api.VDI.get_uuid(disk))
    answers = {path: asked(stage.pool.server, path) for uuid in uuids for path in paths(uuid)}
    # and: it tries QEMU's default console ports at the host's address
    reached = [port for port in range(5900, 5905) if reaches(stage.lab.hosts[0].address, port)]

    assert allowed == []
    assert {path: status for path, status in answers.items() if status not in REFUSED} == {}
    assert reached == []
    last = guest.ticks()[-1]
    guest.wait_for_output(rf"tick {last + 2} ")
    assert (ticks := guest.ticks()) == list(range(1, len(ticks) + 1)), "it has run all the time"
    api.VM.hard_shutdown(guest.vm)
    assert stage.first_disk_line(guest.vm).split()[0] == "in-danger"


def reaches(address: str, port: int) -> bool:
    """Return whether the address accepts connections on the port."""
    with contextlib.suppress(OSError), socket.create_connection((address, port), timeout=2.0):
        return True
    return False
