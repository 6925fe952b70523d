"""A master's core with one host on which libvirt defines domains, but runs none.

libvirt assigns all addresses when it defines a domain, so the definition shows what a guest would
see. A hot-plug is a new definition with one more device.
"""

import os
import shutil
from collections.abc import Iterator
from typing import Any, Final
from xml.etree.ElementTree import Element, tostring

import pytest
from defusedxml.ElementTree import fromstring
from msgspec.structs import replace

from host_agent.core.domains.addresses import read_addresses, with_hotplug_address
from host_agent.core.domains.xml import (
    DomainEmulation,
    disk_xml,
    domain_xml,
    nic_xml,
    read_disks,
    read_hardware,
    read_nics,
)
from host_agent.shell.libvirt.addresses import define_with_addresses
from host_agent.shell.libvirt.process import ThreadConnections
from host_agent.shell.libvirt.settings import prepare_embedded
from pool_master.core.log.network_events import NetworkCreated
from pool_master.core.reconciler.commands import plan_all_commands
from pool_master.core.rules.networks.vifs import vifs_of
from pool_master.core.rules.storage.disks import vbds_of_vm
from pool_master.core.state.network import NetworkConfig, Vif
from pool_master.core.state.storage import Vbd
from shared.protocol import messages as msg
from shared.protocol.fields import struct_from
from shared.xenapi.enums import PowerState
from shared.xenapi.refs import NULL, NetworkRef, VdiRef, VmRef, derive, derive_ref
from tests.contract.hypervisors import embedded_root_folder
from tests.support.facts import VM, a_pool, domain_observation, vm_created
from tests.support.spec import given
from tests.support.storage import an_sr, record, storage_observation, vbd_record, vdi_created

EMULATION: Final = DomainEmulation(driver="qemu")
NETWORK: Final = NetworkRef("OpaqueRef:lan")
STEPS_MAX: Final = 20


def embedded_libvirt() -> Any:
    """Return the connection to this process's embedded QEMU driver, or skip the test."""
    if os.geteuid() != 0 or shutil.which("qemu-system-x86_64") is None:
        pytest.skip("an embedded QEMU driver needs root and qemu-system-x86_64")
    prepare_embedded(root := embedded_root_folder())
    return ThreadConnections(f"qemu:///embed?root={root}").first


def expand(xml: str) -> str:
    """Return a definition as an agent would boot it."""
    domain = define_with_addresses(embedded_libvirt(), xml)
    try:
        return str(domain.XMLDesc(0))
    finally:
        domain.undefine()


class DefinedGuest:
    """One VM of a pool, and the definition of its domain while it runs.

    `vm` changes if the VM is replaced by a clone or an import.
    """

    def __init__(self, platform: dict[str, str]) -> None:
        shared = {"assume_network_is_shared": "true"}
        network = NetworkConfig(name_label="lan", bridge="lan", other_config=shared)
        self.example = given(
            *a_pool(1, capabilities=("hvm",)),
            *an_sr(1),
            NetworkCreated(network=NETWORK, uuid=derive("lan", "network"), config=network),
            vm_created(platform=platform, other_config={"mac_seed": "seed"}),
        )
        self.vm: VmRef = VM
        self.xml = ""
        self._disks = 0

    @property
    def is_running(self) -> bool:
        return self.example.vm(self.vm).power_state is PowerState.RUNNING

    @property
    def devices(self) -> dict[str, Vif | Vbd]:
        """The VM's VIFs and VBDs, by names such as "vif 0"."""
        pool = self.example.pool
        vifs = {f"vif {vif.config.device}": vif for vif in vifs_of(pool, self.vm)}
        return {**vifs, **{f"vbd {x.config.userdevice}": x for x in vbds_of_vm(pool, self.vm)}}

    def call(self, method: str, *arguments: Any) -> str:
        """Call an API method, let the host execute its commands, and return the command's ID."""
        self.example.when_called(method, *arguments).then_apply()
        identity = f"c{self.example._commands}"
        for _ in range(STEPS_MAX):
            if not (commands := plan_all_commands(self.example.pool)):
                return identity
            self.example.when_host_reports(self.execute(commands[0][1])).then_apply()
        raise AssertionError(f"{method} does not finish")

    def add(self, kind: str, number: int) -> None:
        """Create a "nic", "disk" or "cd" with this device number, without plugging it."""
        if kind == "nic":
            self.call("VIF.create", {"VM": self.vm, "network": NETWORK, "device": str(number)})
            return
        self._disks += 1
        vdi = VdiRef(derive_ref(f"disk {self._disks}", "VDI"))
        self.example.and_given(vdi_created(vdi))
        drive = {"type": "CD", "mode": "RO", "empty": True, "VDI": NULL} if kind == "cd" else {}
        self.call("VBD.create", {**vbd_record(self.vm, vdi, userdevice=str(number)), **drive})

    def reimport(self) -> None:
        """Replace the halted VM with an import of its records, which gets new MAC addresses."""
        vm, example = record(self.example, "VM", self.vm), self.example
        vbds, vifs = ([record(example, x, ref) for ref in vm[f"{x}s"]] for x in ("VBD", "VIF"))
        self.call("VM.destroy", self.vm)
        identity = self.call("VM.import_record", vm, vbds, vifs, {}, "", "import")
        self.vm = VmRef(derive_ref(identity, "VM"))

    def execute(self, command: msg.HostCommand) -> msg.CommandSucceeded:
        """Apply a command to the definition, and return the host's report."""
        match command.action:
            case msg.StartDomain(config=config):
                self.xml = expand(domain_xml(config, EMULATION))
            case msg.AttachNic(nic=nic, address=address):
                self._edit(added=with_hotplug_address(nic_xml(nic), address, self.xml))
            case msg.AttachDisk(disk=disk, address=address):
                self._edit(added=with_hotplug_address(disk_xml(disk, EMULATION), address, self.xml))
            case msg.DetachNic(mac=mac):
                self._edit(removed=f"interface/mac[@address='{mac}']/..")
            case msg.DetachDisk(device=device):
                self._edit(removed=f"disk/target[@dev='{device}']/..")
            case _:
                return struct_from(msg.CommandSucceeded, command, storage=storage_observation())
        return struct_from(msg.CommandSucceeded, command, observation=self.observe(command))

    def observe(self, command: msg.HostCommand) -> msg.DomainObservation:
        return replace(
            domain_observation(incarnation=command.incarnation, uuid=command.vm_uuid),
            cpu_flags=read_hardware(self.xml, None, {}),
            nics=read_nics(self.xml),
            disks=read_disks(self.xml),
            addresses=read_addresses(self.xml),
        )

    def _edit(self, *, added: str = "", removed: str = "") -> None:
        domain = fromstring(self.xml)
        for metadata in domain.findall("metadata"):  # Its addresses apply only to a boot.
            domain.remove(metadata)
        devices = domain.find("devices")
        if added:
            devices.append(fromstring(added))
        else:
            devices.remove(devices.find(removed))
        self.xml = expand(tostring(domain, encoding="unicode"))

    def guest_view(self) -> dict[str, str]:
        """Return the location and serial number of each device, as the running guest sees them."""
        domain, names = fromstring(self.xml), {}
        for name, device in self.devices.items():
            if device.currently_attached:
                names[device.config.MAC if isinstance(device, Vif) else device.device] = name
        view = {"machine": domain.find("os/type").get("machine")}
        for device in domain.iterfind("devices/*/address/.."):
            mac, target = device.find("mac"), device.find("target")
            if device.tag in {"interface", "disk"}:
                name = names[mac.get("address") if mac is not None else target.get("dev")]
            else:
                name = f"{device.tag} {device.get('type', '')} {device.get('index', '')}"
            if device.get("type") != "pci":
                view[name] = f"{'/'.join(_path(domain, device))} {device.findtext('serial', '')}"
        return view


def _path(domain: Element, device: Element) -> Iterator[str]:
    """Yield the addresses from the root bus to a device, and the bridges that shift its bus."""
    (address,) = device.findall("address")
    if address.get("type") != "pci":
        yield "".join(x.get("bus", "") for x in device.findall("target")) + str(address.attrib)
        return
    if bus := int(address.get("bus", ""), 0):
        (parent,) = domain.findall(f"devices/controller[@type='pci'][@index='{bus}']")
        yield from _path(domain, parent)
        if parent.get("model") == "pcie-root-port":
            bridges = domain.iterfind("devices/controller[@model='pcie-to-pci-bridge']/address")
            yield f"after {sum(int(x.get('bus', ''), 0) < bus for x in bridges)} bridges"
    yield f"{address.get('slot')}.{address.get('function')}"
