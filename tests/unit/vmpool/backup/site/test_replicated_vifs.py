"""A replica's VIFs have the groups of their original, or else those of their remote network."""

from types import SimpleNamespace

import pytest

from vmpool.backup.site.replication import SiteReplicator
from vmpool.client.errors import ApiError


class RemotePool:
    """Has only the group "web", and one VIF of the replica. Without `defaults`, it runs 0.3.0."""

    def __init__(self, defaults, vif):
        self.defaults, self.vif = defaults, vif

    def call(self, method, *values):
        if "security_group" in method and self.defaults is None:
            raise ApiError(["MESSAGE_METHOD_UNKNOWN", method])
        if method == "VIF.create":
            (self.vif,) = values
        answers = {
            "network.get_counterpart": lambda: "there",
            "network.get_default_security_groups": lambda: self.defaults,
            "security_group.get_missing": lambda: [x for x in values[0] if x != "web"],
            "VM.get_VIFs": lambda: ["vif"],
            "VIF.get_record": lambda: self.vif,
        }
        return answers.get(method, str)()


@pytest.mark.parametrize(
    ("defaults", "original", "expected", "omission"),
    [
        ([], {}, {"security_groups": []}, ""),
        (["web"], {"trunks": [5]}, {"security_groups": ["web"], "trunks": []}, "trunks"),
        ([], {"security_groups": ["db"]}, {"disconnected": True}, "lacks the security group db"),
        (
            None,
            {"security_groups": ["web"]},
            {"disconnected": True},
            "lacks the security group web",
        ),
        (None, {}, {"disconnected": False}, ""),
    ],
)
def test_a_replicas_vif_follows_its_original(defaults, original, expected, omission):
    vif = {"device": "0", "network": "there", "disconnected": False, "trunks": []}
    network = {"uuid": "u", "name_label": "lan", "bridge": "br0", "other_config": {}}
    writer = object.__new__(SiteReplicator)
    remote = RemotePool(defaults, vif | {"security_groups": ["dropped"]})
    snapshot = SimpleNamespace(vifs=[vif | original], networks={"there": network})
    writer.remote, writer.remote_name, writer.omission = remote, "attic", ""
    writer._replica, writer._snapshot = "vm", snapshot
    writer._copy_vifs()
    assert expected.items() <= remote.vif.items()
    assert (omission in writer.omission, bool(writer.omission)) == (True, bool(omission))
