"""Creates VIFs, and responds to network commands as hosts do."""

from typing import Any, Final

from pool_master.core.api.classes import RECORD_BUILDERS
from pool_master.core.log import events as ev
from pool_master.core.log.network_events import NetworkCreated, PifIntroduced
from pool_master.core.reconciler.commands import plan_commands
from pool_master.core.state.network import NetworkConfig
from shared.protocol.messages import CommandFailed, CommandSucceeded, HostCommand
from shared.xenapi.refs import HostRef, NetworkRef, VifRef, derive, derive_ref
from tests.support.facts import HOST, VM, host_ref, host_uuid
from tests.support.spec import Example

NETWORK: Final = NetworkRef(derive_ref("eth0", "network"))
NEW_VIF: Final = {"VM": VM, "network": NETWORK, "device": "0", "MAC": "02:00:00:00:00:07"}


def network_on(*hosts: int) -> list[ev.Event]:
    """Return the events for NETWORK, to which the hosts with these numbers connect with eth0."""
    events: list[ev.Event] = [
        NetworkCreated(network=NETWORK, uuid="eth0", config=NetworkConfig(bridge="xenbr0"))
    ]
    for number in hosts:
        seed = host_uuid(number), "PIF/xenbr0"
        ids: Any = {"pif": derive_ref(*seed), "uuid": derive(*seed), "host": host_ref(number)}
        events.append(PifIntroduced(**ids, network=NETWORK, device="eth0", physical=True))
    return events


def the_network(example: Example) -> NetworkRef:
    (network,) = example.pool.networks
    return network


def with_vif(example: Example, device: str = "0", mac: str = "", vm: str = VM) -> VifRef:
    example.when_called("VIF.create", vif(example, device, mac, vm)).then_apply()
    return list(example.pool.vifs)[-1]


def vif(example: Example, device: str = "0", mac: str = "", vm: str = VM) -> dict[str, Any]:
    network = the_network(example)
    return {"device": device, "network": network, "VM": vm, "MAC": mac, "other_config": {}}


def record(example: Example, name: str, ref: str) -> dict[str, Any]:
    tables: Any = example.pool.tables
    built: dict[str, Any] = RECORD_BUILDERS[name](example.pool, tables[name][ref])
    return built


def commands(example: Example) -> dict[str, HostCommand]:
    """Return the pending commands for the hosts."""
    return dict(plan_commands(example.pool, list(example.pool.operations)))


def answer(example: Example, host: str = HOST, code: str = "") -> None:
    command, number = commands(example)[host], list(example.pool.hosts).index(HostRef(host)) + 1
    about: Any = {
        "command_id": command.command_id,
        "task": command.task,
        "vm_uuid": command.vm_uuid,
        "incarnation": 0,
    }
    failed = CommandFailed(**about, code=code, parameters=("xapi0", "no VLANs"))
    example.when_host_reports(
        failed if code else CommandSucceeded(**about), number=number
    ).then_apply()
