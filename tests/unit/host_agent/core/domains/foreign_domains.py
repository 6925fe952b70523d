"""Definitions of domains that vmpool has not created, for the tests of adoption."""

from xml.etree.ElementTree import Element

import defusedxml.ElementTree

from host_agent.core.domains.adoption import DiskFile, DomainFacts, describe_domain
from host_agent.core.domains.pygrub import GRUB_IMAGE
from host_agent.core.domains.xml import DomainEmulation, domain_xml
from shared.protocol.messages import DomainConfig, DomainState, NicConfig
from shared.protocol.requests.found_domains import HARDWARE, FoundDomain
from shared.protocol.storage import DiskConfig

VM = "5b6bd8d8-8f0c-4a7c-a9f2-8a1e6dd0c0de"
MAC = "52:54:00:aa:bb:cc"
DISK = """<disk type='file' device='disk'><driver name='qemu' type='qcow2'/><source file='/images/web.qcow2'/>
  <target dev='vda' bus='virtio'/><address type='pci' bus='0x04'/></disk>"""
NIC = f"""<interface type='network'><mac address='{MAC.upper()}'/><source network='default' bridge='virbr0'/>
  <model type='e1000e'/><address type='pci' bus='0x01'/></interface>"""


def definition(devices: str = "", settings: str = "", os: str = "<boot dev='hd'/>") -> str:
    """A domain as virt-install makes them."""
    return f"""<domain type='kvm'><name>web</name><uuid>{VM}</uuid>
      <memory unit='KiB'>2097152</memory><currentMemory unit='KiB'>1048576</currentMemory>
      <vcpu placement='static' current='2'>4</vcpu>
      <os><type arch='x86_64' machine='pc-q35-7.2'>hvm</type>{os}</os>
      <features><acpi/><vmport state='off'/></features><cpu mode='host-passthrough'><topology sockets='4'/></cpu>
      <clock offset='localtime'/>{settings}
      <devices><emulator>/usr/bin/qemu-system-x86_64</emulator>{DISK}{NIC}
        <controller type='pci' index='1' model='pcie-root-port'/><graphics type='vnc'/>
        <rng model='virtio'><backend model='random'>/dev/urandom</backend></rng>{devices}</devices></domain>"""


def header(backing: int = 0, encryption: int = 0, features: int = 0) -> bytes:
    """The beginning of a qcow2 image of 1 GiB."""
    parts = [(3, 4), (backing, 8), (0, 4), (16, 4), (1 << 30, 8), (encryption, 4)]
    begin = b"QFI\xfb" + b"".join(number.to_bytes(length) for number, length in parts)
    return begin.ljust(72, b"\0") + features.to_bytes(8)


def found(xml: str, *, later: str = "", image: bytes = b"", **changes: object) -> FoundDomain:
    file = DiskFile(path="/data/web.qcow2", header=image or header(), length=9, allocated=7)
    values: dict[str, object] = {
        "live_xml": xml,
        "inactive_xml": later or xml,
        "state": DomainState.RUNNING,
        "files": {"/images/web.qcow2": file},
    }
    return describe_domain(DomainFacts(**{**values, **changes}))  # type: ignore[arg-type]


def started(hardware: str, **changes: object) -> Element:
    """The definition of the VM's next start."""
    values: dict[str, object] = {
        "vm_uuid": VM,
        "name_label": "web",
        "incarnation": 2,
        "memory_static_max": 1 << 30,
        "memory_target": 1 << 30,
        "vcpus_max": 4,
        "vcpus_at_startup": 2,
        "platform": {HARDWARE: hardware},
        "disks": (DiskConfig(device="vda", source="/data/new.qcow2", format="qcow2"),),
        "nics": (NicConfig(device="0", mac=MAC, bridge="br0"),),
    }
    config = DomainConfig(**{**values, **changes})  # type: ignore[arg-type]
    emulation = DomainEmulation(driver="qemu", accelerator="kvm", grub_image=GRUB_IMAGE)
    xml = domain_xml(config, emulation)
    domain: Element = defusedxml.ElementTree.fromstring(xml)
    return domain
