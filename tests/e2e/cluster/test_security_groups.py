"""A host gets the latest rules, whichever process dies after their change."""

import pytest

from tests.e2e.cluster.checks import create
from tests.e2e.sdk.devices import vif
from tests.support.pool import until

pytestmark = [pytest.mark.nats, pytest.mark.nightly]


def test_a_changed_rule_is_applied_although_a_part_dies(cluster):
    call, vm = cluster.call_with_retry, create(cluster, "filtered")
    group = call(lambda x: x.security_group.create({"name_label": "web"}))
    network = call(lambda x: x.network.create_private({"name_label": "backend"}))
    call(lambda x: x.VIF.create(vif("0", network, vm) | {"security_groups": ["web"]}))
    host = call(lambda x: x.host.get_by_uuid(cluster.host_uuids["host1"]))
    call(lambda x: x.VM.start_on(vm, host, False, False))

    for port, kind in enumerate(("master", "nats", "agent"), start=1):
        leader = cluster.wait_for_leader()
        victim = cluster.parts["host1" if kind == "agent" else leader.replace("master", kind)]
        call(lambda x, port=port: x.security_group.add_rules(group, f"in tcp {port}"))
        victim.kill()
        victim.start()
        until(
            lambda: call(lambda x: x.VM.get_filter_status(vm))["0"]["state"] == "applied",
            what=f"the host has the rule after the loss of a {kind}",
        )
        until(lambda: cluster.current_replica_count() == 3, what="the log has all replicas")

    assert len(call(lambda x: x.security_group.get_rules(group))) == 4
    call(lambda x: x.VM.hard_shutdown(vm))
    call(lambda x: x.VM.destroy(vm))
    call(lambda x: x.network.destroy(network))
    call(lambda x: x.security_group.destroy(group))
