"""A migrated guest keeps its RTC offset and its MTU, and does not lower its new host's bridge."""

import json
import subprocess
from contextlib import closing
from typing import Final

import libvirt
import pytest

from deploy.lab.guest import real_guests_unavailable_reason
from tests.contract.guests.rtc import set_rtc
from tests.e2e.sdk.devices import vif
from tests.support.lab.guests import LabPool
from tests.support.pool import until

REASON: Final = real_guests_unavailable_reason()
pytestmark = [
    pytest.mark.lab,
    pytest.mark.libvirt,
    pytest.mark.nats,
    pytest.mark.nightly,
    pytest.mark.skipif(REASON is not None, reason=str(REASON)),
]


def test_a_guest_migrates_to_a_bridge_with_jumbo_frames(stage: LabPool) -> None:
    def on_host2(command: str) -> str:
        argv = stage.lab.argv_in(stage.lab.hosts[1], ["ip", "-json", "link", *command.split()])
        return subprocess.run(argv, check=True, capture_output=True, text=True).stdout

    def alerts() -> list[str]:
        return [alert["name"] for alert in api.message.get_all_records().values()]

    api, guest = stage.api, stage.guest("small frames")
    (network,) = api.network.get_all_records_where('field "bridge" = "xenbr0"')
    api.VIF.create(vif("0", network, guest.vm))
    api.VM.start_on(guest.vm, stage.hosts["host1"], False, False)
    on_host2("add eth7 mtu 9000 master xenbr0 type veth peer name switch")
    until(lambda: "NETWORK_MTU_MISMATCH" in alerts(), what="the pool notices the MTU")

    api.VM.pool_migrate(guest.vm, stage.hosts["host2"], {"live": "true"})

    assert json.loads(on_host2("show xenbr0"))[0]["mtu"] == 9000
    assert api.network.get_MTU(network) == "1500"
    api.VM.hard_shutdown(guest.vm)


def test_an_rtc_offset_survives_a_migration_and_a_stop(stage: LabPool) -> None:
    def offset_s() -> int:
        return int(api.VM.get_platform(guest.vm).get("timeoffset", 0))

    def set_on(host: int, wanted_s: int) -> None:
        with closing(libvirt.open(stage.lab.hosts[host].migrate_uri)) as connection:
            set_rtc(connection.lookupByUUIDString(api.VM.get_uuid(guest.vm)), wanted_s)
        until(lambda: abs(offset_s() - wanted_s) < 600, what="the pool records the offset")

    api, guest = stage.api, stage.guest("local time")
    api.VM.start_on(guest.vm, stage.hosts["host1"], False, False)
    guest.wait_for_output(r"tick 1 ")
    set_on(0, 3_600)
    api.VM.pool_migrate(guest.vm, stage.hosts["host2"], {"live": "true"})
    set_on(1, 7_200)
    api.VM.hard_shutdown(guest.vm)

    assert offset_s() == pytest.approx(7_200, abs=600)
