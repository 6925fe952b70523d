"""A VM with a VIF, and its host's responses to plugging and unplugging."""

from typing import Any

from pool_master.core.api.classes import RECORD_BUILDERS
from pool_master.core.state.task import DeviceOperation
from shared.protocol.messages import CommandFailed, CommandSucceeded, DomainObservation, HostNetwork
from shared.xenapi.refs import VifRef
from tests.support.facts import VM, VM_UUID, a_pool, domain_observation, inventory, running
from tests.support.spec import Example, given

MAC = "02:00:00:00:00:0a"
BRIDGE = HostNetwork(bridge="br0")


def a_vm_with_a_vif() -> tuple[Example, VifRef]:
    """A VM with a VIF on a network that host 1 has."""
    example = given(*a_pool(), *running())
    example.when_host_reports(inventory(1, domain_observation(), networks=(BRIDGE,))).then_apply()
    (network,) = example.pool.networks
    config = {"device": "0", "network": network, "VM": VM, "MAC": MAC.upper(), "other_config": {}}
    example.when_called("VIF.create", config).then_apply()
    (vif,) = example.pool.vifs
    return example, vif


def plugging() -> tuple[Example, VifRef]:
    example, vif = a_vm_with_a_vif()
    example.skip_commands(100).when_called("VIF.plug", vif).then_apply()
    return example, vif


def plugged() -> tuple[Example, VifRef]:
    example, vif = plugging()
    answered(example, domain_observation(nics=(MAC,)))
    return example, vif


def answered(example: Example, observation: DomainObservation | None, code: str = "") -> None:
    """The host ends the operation in flight."""
    (operation,) = example.pool.in_flight(DeviceOperation).values()
    about: dict[str, Any] = {
        "command_id": operation.command_id,
        "task": operation.task,
        "vm_uuid": VM_UUID,
        "incarnation": operation.incarnation,
        "observation": observation,
    }
    body = CommandFailed(**about, code=code, parameters=("VIF", MAC)) if code else None
    example.when_host_reports(body or CommandSucceeded(**about)).then_apply()


def record(example: Example, vif: VifRef) -> dict[str, Any]:
    built: dict[str, Any] = RECORD_BUILDERS["VIF"](example.pool, example.pool.vifs[vif])
    return built
