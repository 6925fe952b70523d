"""Probes of shared LUNs return the errors and elements that Xen Orchestra's form reads."""

from typing import Any

import pytest
from defusedxml.ElementTree import fromstring

from pool_master.core.storage.probes import SrProbe, SrProbeExt, format_lun_result, plan_probe
from shared.storage.luns import IscsiTarget, Lun, LunAddress, LunContent, LunsFound, Reservation
from shared.xenapi.errors import XenApiError
from tests.support.facts import HOST
from tests.support.luns import ISCSI, SCSI_ID, TARGET_IQN, a_san_pool
from tests.support.spec import given
from tests.support.storage import an_sr

EMPTY = Lun(scsi_id="3600empty", size=2**30, number=3, vendor="A&B\0", serial="s1")
PORTAL = {"target": ISCSI["target"]}
TARGET = {**PORTAL, "targetIQN": TARGET_IQN}


def probe(config: dict[str, str], found: LunsFound, method: type[SrProbe] = SrProbe) -> Any:
    pool = given(*a_san_pool(1), *an_sr(1, type="lvmoiscsi", device_config=ISCSI)).pool
    sr_type = "lvmoiscsi" if "target" in config else "lvmohba"
    request = method(host=HOST, device_config=config, type=sr_type)
    _, address = plan_probe(pool, request)
    assert isinstance(address, LunAddress)
    return format_lun_result(pool, request, address, found)


def listed(config: dict[str, str], found: LunsFound) -> tuple[str, str, list[dict[str, str]]]:
    """Return the code of a probe's error, the path of its XML elements, and their fields."""
    with pytest.raises(XenApiError) as error:
        probe(config, found)
    root = fromstring(error.value.parameters[2])
    rows = [{field.tag: field.text or "" for field in row} for row in root]
    return error.value.wire_code, f"{root.tag}/{root[0].tag}", rows


@pytest.mark.parametrize("typed", ["san.example.com", "192.0.2.50,192.0.2.51"])
def test_xen_orchestra_finds_a_target_for_the_address_that_was_typed(typed: str) -> None:
    found = LunsFound(targets=(IscsiTarget(iqn=TARGET_IQN, portal="192.0.2.50:3260"),))
    _, _, rows = listed({"target": typed}, found)
    assert [row["TargetIQN"] for row in rows if row["IPAddress"] == typed] == ["*"]


def test_a_probe_without_a_target_name_lists_the_targets() -> None:
    portals = ("192.0.2.50:3260", "[fd00::1]:3261")
    found = LunsFound(targets=tuple(IscsiTarget(iqn=TARGET_IQN, portal=x) for x in portals))
    code, path, rows = listed(PORTAL, found)
    assert (code, path) == ("SR_BACKEND_FAILURE_96", "iscsi-target-iqns/TGT")
    assert [(row["IPAddress"], row["Port"], row["TargetIQN"]) for row in rows] == [
        ("192.0.2.50", "3260", TARGET_IQN),
        ("fd00::1", "3261", TARGET_IQN),
        (PORTAL["target"], "3260", "*"),
    ]
    (result,) = probe(PORTAL, found, SrProbeExt)
    assert (result["configuration"], result["complete"]) == (TARGET, False)


@pytest.mark.parametrize(
    ("config", "expected_path", "fields"),
    [
        (TARGET, "iscsi-target/LUN", {"LUNid"}),
        ({}, "Devlist/BlockDevice", {"hba", "id", "lun", "path"}),
    ],
)
def test_a_probe_without_a_scsi_id_lists_the_empty_luns_first(
    config: dict[str, str], expected_path: str, fields: set[str]
) -> None:
    used = (Lun(scsi_id=f"3600{n}", size=1, content=LunContent.VMFS) for n in range(250))
    code, path, rows = listed(config, LunsFound(luns=(*used, EMPTY)))
    assert (code, path) == ("SR_BACKEND_FAILURE_107", expected_path)
    common = {"SCSIid": "3600empty", "vendor": "A&B", "serial": "s1", "size": str(2**30)}
    assert common.items() <= rows[0].items()
    assert fields <= rows[0].keys()


@pytest.mark.parametrize(
    ("content", "uuids"), [(LunContent.SR, ["its uuid"]), (LunContent.XENSERVER_SR, [])]
)
def test_a_complete_probe_offers_only_an_sr_that_the_pool_can_attach(
    content: LunContent, uuids: list[str]
) -> None:
    lun = Lun(scsi_id="3600a", size=1, content=content, sr_uuid="its uuid")
    root = fromstring(probe({**TARGET, "SCSIid": "3600a"}, LunsFound(luns=(lun,))))
    assert (root.tag, [x.text for x in root.findall("SR/UUID")]) == ("SRlist", uuids)


@pytest.mark.parametrize(
    ("lun", "use"),
    [
        (EMPTY, "create"),
        (Lun(scsi_id="1", size=1, content=LunContent.VMFS), "erase"),
        (Lun(scsi_id="1", size=1, content=LunContent.SR, sr_uuid="u"), "attach"),
        (Lun(scsi_id=SCSI_ID, size=1, content=LunContent.SR, sr_uuid="u"), "none"),
        (Lun(scsi_id="1", size=1, content=LunContent.OTHER, is_in_use=True), "none"),
        (Lun(scsi_id="1", size=1, reservation=Reservation(keys=(7,))), "none"),
        (Lun(scsi_id="1", size=1, content=LunContent.UNREADABLE), "none"),
    ],
)
def test_probe_ext_says_what_the_pool_can_do_with_a_lun(lun: Lun, use: str) -> None:
    (result,) = probe(TARGET, LunsFound(luns=(lun,)), SrProbeExt)
    assert (result["extra_info"]["use"], result["configuration"]["SCSIid"]) == (use, lun.scsi_id)


def test_a_failed_probe_has_the_hosts_error_code() -> None:
    with pytest.raises(XenApiError) as error:
        probe(TARGET, LunsFound(error=("SR_BACKEND_FAILURE_68", "", "Wrong password", "")))
    assert error.value.wire_code == "SR_BACKEND_FAILURE_68"
