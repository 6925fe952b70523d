"""SR.probe and SR.probe_ext return the data that XCP-ng Center and Xen Orchestra read."""

from typing import Any

import pytest
from defusedxml.ElementTree import fromstring

from pool_master.core.storage.probes import SrProbe, SrProbeExt, format_probe_result, plan_probe
from shared.protocol.requests.probes import ProbeStorage, StorageProbeResult
from shared.xenapi.errors import XenApiError
from tests.support.facts import HOST, a_pool
from tests.support.spec import given

NAS = {"server": "nas", "serverpath": "/vms"}
# XCP-ng Center fills in these, too.
CENTER = {**NAS, "options": "", "probeversion": ""}


def probe(sr_type: str, **config: str) -> SrProbe:
    return SrProbe(host=HOST, device_config=config, type=sr_type)


def test_probing_a_share_returns_its_sr() -> None:
    pool = given(*a_pool(1)).pool
    for request in (probe("nfs", **NAS), probe("nfs", **CENTER), probe("nfs", location="nas:/vms")):
        _, asked = plan_probe(pool, request)
        assert asked == ProbeStorage(location="nas:/vms")
        answer = fromstring(
            format_probe_result(request, asked, StorageProbeResult(sr_uuid="its uuid"))
        )
        assert [found.text for found in answer.findall("SR/UUID")] == ["its uuid"]
        versions = answer.findall("SupportedVersions/Version")
        assert len(versions) == ("probeversion" in request.device_config)
        nothing = fromstring(format_probe_result(request, asked, StorageProbeResult()))
        assert nothing.tag == "SRlist"
        assert nothing.find("SR") is None


def test_probe_ext_returns_the_same_as_records() -> None:
    pool = given(*a_pool(1)).pool

    def told(config: dict[str, str], found: StorageProbeResult) -> Any:
        request = SrProbeExt(host=HOST, device_config=config, type="nfs")
        _, asked = plan_probe(pool, request)
        assert isinstance(asked, ProbeStorage)
        return format_probe_result(request, asked, found)

    (here,) = told(NAS, StorageProbeResult(sr_uuid="its uuid", free_bytes=1, total_bytes=2))
    assert (here["configuration"], here["complete"]) == (NAS, True)
    sr = here["sr"]
    assert (sr["uuid"], sr["free_space"], sr["total_space"]) == ("its uuid", 1, 2)
    (free,) = told(NAS, StorageProbeResult())
    assert "sr" not in free
    (share,) = told({"server": "nas"}, StorageProbeResult(shares={"/vms": "*"}))
    assert share["configuration"] == NAS


def test_a_probe_without_a_path_lists_the_shares_in_an_error() -> None:
    pool = given(*a_pool(1)).pool
    request = probe("nfs", server="nas")
    _, asked = plan_probe(pool, request)
    assert isinstance(asked, ProbeStorage)
    many = {f"/<{number:04}>": "10.0.0.0/24" for number in range(1000)}
    for shares in ({"/vms": "*", "/a&b": "nas2"}, many):
        with pytest.raises(XenApiError) as refused:
            format_probe_result(request, asked, StorageProbeResult(shares=shares))
        code, _, _, text = refused.value.description
        assert code == "SR_BACKEND_FAILURE_101"
        exports = fromstring(text).findall("Export")
        found = {each.findtext("Path"): each.findtext("Accesslist") for each in exports}
        assert found.items() <= shares.items()
        assert len(found) >= min(len(shares), 50)


@pytest.mark.parametrize(
    ("request_", "code"),
    [
        (probe("smb", server="nas"), "SR_UNKNOWN_DRIVER"),
        (probe("rbd"), "SR_OPERATION_NOT_SUPPORTED"),
        (probe("nfs"), "INVALID_VALUE"),
        (probe("nfs", server="nas; reboot"), "INVALID_VALUE"),
        (probe("nfs", **NAS, nfsversion="3"), "INVALID_VALUE"),
        (probe("nfs", **NAS, options="soft"), "INVALID_VALUE"),
        (probe("file", location="relative"), "INVALID_VALUE"),
    ],
)
def test_an_invalid_probe_is_refused(request_: SrProbe, code: str) -> None:
    with pytest.raises(XenApiError) as refused:
        plan_probe(given(*a_pool(1)).pool, request_)
    assert refused.value.wire_code == code


def test_a_failed_probe_reports_the_hosts_error() -> None:
    with pytest.raises(XenApiError, match="Connection refused"):
        format_probe_result(
            probe("nfs", **NAS), ProbeStorage(), StorageProbeResult(error="Connection refused")
        )
