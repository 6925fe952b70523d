"""Creating, starting with, plugging and unplugging VIFs, through the API."""

from tests.e2e.sdk.devices import vif
from tests.support.pool import RunningPool, refusal, until
from tests.support.vms import vm_record


def test_a_guest_starts_with_its_interfaces_and_gets_another_one_while_it_runs(
    pool: RunningPool,
) -> None:
    with pool.session() as api:
        networks = api.network.get_all_records_where('field "bridge" = "xenbr0"')
        ((network, record),) = networks.items()
        assert len(record["PIFs"]) == len(api.host.get_all())
        vm = api.VM.create(vm_record("with interfaces"))
        first, second = (api.VIF.create(vif(device, network, vm)) for device in ("0", "1"))
        assert api.VM.get_VIFs(vm) == [first, second]
        assert refusal(api.VIF.plug, first)[0] == "VM_BAD_POWER_STATE"

        api.VM.start(vm, False, False)
        assert api.VIF.get_currently_attached(first) is True
        assert refusal(api.VIF.plug, first) == ["DEVICE_ALREADY_ATTACHED", first]

        api.VIF.unplug(second)
        assert api.VIF.get_currently_attached(second) is False
        assert api.VIF.get_allowed_operations(second) == ["plug"]
        task = api.Async.VIF.plug(second)
        until(lambda: api.task.get_status(task) == "success", what="the VIF is plugged")
        assert api.VIF.get_currently_attached(second) is True

        api.VM.hard_shutdown(vm)
        assert api.VIF.get_currently_attached(first) is False
        api.VM.destroy(vm)
        assert api.network.get_VIFs(network) == []


def test_vms_on_a_network_of_their_own_run_on_one_host_and_stay_there(pool: RunningPool) -> None:
    with pool.session() as api:
        hosts = api.host.get_all()
        network = api.network.create({"name_label": "internal", "other_config": {}})
        assert api.network.get_managed(network) is True
        first, second = (api.VM.create(vm_record(f"internal {number}")) for number in (1, 2))
        for vm in (first, second):
            api.VIF.create(vif("0", network, vm))

        api.VM.start_on(first, hosts[1], False, False)
        api.VM.start(second, False, False)

        assert api.VM.get_resident_on(second) == hosts[1]
        refused = refusal(api.VM.pool_migrate, second, hosts[0], {})
        assert refused == ["VM_REQUIRES_NETWORK", second, network]
        for vm in (first, second):
            api.VM.hard_shutdown(vm)
            api.VM.destroy(vm)
        api.network.destroy(network)
