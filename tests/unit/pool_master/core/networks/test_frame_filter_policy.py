"""The leader's policy for the frame filter, and the exemption of guests that are servers."""

from msgspec.structs import replace

from pool_master.core.log.events import FieldSet
from pool_master.core.networks.frame_filter import (
    ADDRESSES_MAX,
    ATTACHMENTS_MAX,
    decide_exemptions,
    filter_policy,
    truncate_report,
)
from pool_master.core.rules.networks.vifs import INTERNAL_NETWORKS
from pool_master.core.state.storage import Pbd, Sr
from shared.protocol.guest_networks import GuestNic
from shared.protocol.requests.frame_filter import FRAME_FILTER, Attachment, FilterReport
from shared.xenapi.refs import HostRef, PbdRef, SrRef
from tests.support.facts import HOST
from tests.unit.pool_master.core.devices.vifs import MAC, plugged


def test_the_policy_names_exempt_vifs_and_masters() -> None:
    example, vif = plugged()
    example.skip_commands(200).when_called("VIF.set_frame_filter_exempt", vif, True).then_apply()
    example.when_called("VIF.set_frame_filter_allowed", vif, ["10.0.0.8", "nas"]).then_apply()
    policy = filter_policy(example.pool, {}, {"10.0.0.8": True, "10.0.0.9": False})
    assert policy.exempt == (GuestNic(example.vm().uuid, MAC),)
    assert policy.allowed == ((GuestNic(example.vm().uuid, MAC), "10.0.0.8"),)
    assert "10.0.0.8" in policy.servers
    assert "10.0.0.9" in policy.offline


def test_the_policy_is_incomplete_while_a_live_host_lacks_the_filter() -> None:
    pool = plugged()[0].pool
    for added, is_complete in (((), False), ((FRAME_FILTER,), True)):
        pool.hosts[HOST] = replace(pool.hosts[HOST], capabilities=(INTERNAL_NETWORKS, *added))
        assert filter_policy(pool, {}, {}).is_complete == is_complete


def test_a_host_can_exempt_only_its_own_guests() -> None:
    example, _ = plugged()
    serving = {"10.0.0.9": example.vm().uuid}
    events = decide_exemptions(example.pool, HOST, serving)
    assert [type(event).__name__ for event in events] == ["FieldSet", "AlertRaised"]
    assert isinstance(events[0], FieldSet)
    assert (events[0].field, events[0].value) == ("frame_filter_allowed", ("10.0.0.9",))
    assert decide_exemptions(example.pool, HostRef("OpaqueRef:other"), serving) == []


def test_a_report_is_bounded_before_it_reaches_other_hosts() -> None:
    large = Attachment(addresses=("x" * 1000, *["10.0.0.1/24"] * 1000), bridge="x" * 1000)
    report = truncate_report(FilterReport(attachments=(large,) * 1000, servers=("name.example",)))
    limited = Attachment(addresses=("10.0.0.1/24",) * ADDRESSES_MAX)
    assert report == FilterReport(attachments=(limited,) * ATTACHMENTS_MAX)


def test_the_policy_names_the_servers_of_srs() -> None:
    pool = plugged()[0].pool
    for kind, settings, is_plugged in (
        ("nfs", {"server": "nas", "serverpath": "/vms"}, True),
        ("rbd", {"hosts": "10.0.0.5:6789,[2001:db8::5]:6789"}, True),
        ("iso", {"location": "old:/isos"}, False),
    ):
        sr, pbd = SrRef(f"OpaqueRef:{kind}"), PbdRef(f"OpaqueRef:pbd-{kind}")
        pool.srs[sr] = Sr(ref=sr, uuid=kind, type=kind)
        pool.pbds[pbd] = Pbd(
            ref=pbd,
            uuid=kind,
            host=HOST,
            SR=sr,
            device_config=settings,
            currently_attached=is_plugged,
        )
    policy = filter_policy(pool, {}, {})
    assert {"nas", "10.0.0.5", "2001:db8::5"} <= set(policy.servers)
    assert policy.unplugged == ("old",)
