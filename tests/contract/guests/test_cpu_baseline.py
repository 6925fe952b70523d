"""Hosts with different real CPU models have a baseline that both can run, and that can migrate.

A host gets its model through libvirt's cache of QEMU's capabilities. No guest is started.
"""

import os
import subprocess
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from xml.etree.ElementTree import Element, SubElement, tostring

import libvirt
import pytest
from defusedxml.ElementTree import fromstring
from msgspec.structs import replace

from deploy.lab.hosts import Lab, LabConfig, LabHost
from deploy.lab.preflight import lab_unavailable_reason
from host_agent.core.domains.platform_xml import add_platform
from host_agent.shell.libvirt.hypervisor import LibvirtHypervisor
from host_agent.shell.libvirt.settings import LibvirtSettings
from pool_master.core.rules.hardware.compatibility import common_cpu
from tests.contract.hypervisors import opened
from tests.support.facts import HOST, a_pool, host_described
from tests.support.lab.networks import own_network
from tests.support.spec import given

pytestmark = [
    pytest.mark.lab,
    pytest.mark.libvirt,
    pytest.mark.skipif(bool(lab_unavailable_reason()), reason="needs root and namespaces"),
    pytest.mark.skipif(not os.access("/dev/kvm", os.W_OK), reason="needs /dev/kvm"),
]


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    """Yield two hosts, each with its own copy of the cache."""
    data = tmp_path_factory.mktemp("cpus")
    lab = Lab.up(LabConfig(data=data, hosts=2, name=own_network("cpus").name))
    try:
        script = 'virsh -c qemu:///system capabilities; cp -a "$0" "$1"; mount --bind "$1" "$0"'
        for host in lab.hosts:
            argv = ["sh", "-ec", script, "/var/cache/libvirt", str(cache_of(host))]
            subprocess.run(lab.argv_in(host, argv), check=True, stdout=subprocess.DEVNULL)
        yield lab
    finally:
        lab.down()


@pytest.mark.parametrize(
    ("vendor", "models"),
    [
        ("GenuineIntel", ("Haswell-noTSX", "Cascadelake-Server")),
        # Each has features that the other lacks.
        ("GenuineIntel", ("Skylake-Server", "Icelake-Server-noTSX")),
        ("AuthenticAMD", ("Opteron_G5", "EPYC")),
        ("AuthenticAMD", ("EPYC-Milan", "EPYC-Rome")),
    ],
)
async def test_the_baseline_has_all_common_features_that_can_migrate(
    lab: Lab, vendor: str, models: tuple[str, str]
) -> None:
    events = a_pool(2)
    for host, model in zip(lab.hosts, models, strict=True):
        install_cpu(lab, host, vendor, features_of(model))
        settings = LibvirtSettings(uri=host.migrate_uri, accelerator="kvm")
        async with opened(LibvirtHypervisor(settings)) as hypervisor:
            cpu_info = (await hypervisor.describe()).cpu_info
        events.append(replace(host_described(host.index), cpu_info=cpu_info))
    hosts = given(*events).pool.hosts

    baseline = common_cpu(hosts[HOST], hosts.values())

    assert baseline is not None
    assert "invtsc" not in baseline.has
    assert set(baseline.has) == features_of(models[0]) & features_of(models[1])
    domain = Element("domain")
    add_platform(domain, {}, "kvm", baseline)
    (cpu,) = (tostring(each, encoding="unicode") for each in domain.iterfind("cpu"))
    for host in lab.hosts:
        with closing(libvirt.open(host.migrate_uri)) as connection:
            flags = libvirt.VIR_CONNECT_COMPARE_CPU_FAIL_INCOMPATIBLE
            assert connection.compareHypervisorCPU(None, None, None, "kvm", cpu, flags)


def features_of(model: str) -> set[str]:
    """Return the features of a model in libvirt's CPU map."""
    cpu = f"<cpu><arch>x86_64</arch><model>{model}</model></cpu>"
    with closing(libvirt.open("test:///default")) as connection:
        expanded = connection.baselineCPU([cpu], libvirt.VIR_CONNECT_BASELINE_CPU_EXPAND_FEATURES)
    return {x.attrib["name"] for x in fromstring(expanded).iterfind("feature[@policy='require']")}


def install_cpu(lab: Lab, host: LabHost, vendor: str, features: set[str]) -> None:
    """Restart libvirt with a CPU that has these features and, like real servers, `invtsc`."""
    lab.kill_libvirtd(host)
    for file in cache_of(host).rglob("*.xml"):
        capabilities = fromstring(file.read_text())
        for cpu in capabilities.iterfind("hostCPU[@type='kvm']"):
            cpu[:] = [Element("property", name="vendor", type="string", value=vendor)]
            for name, migratable in (dict.fromkeys(features, "yes") | {"invtsc": "no"}).items():
                SubElement(
                    cpu, "property", name=name, type="boolean", value="true", migratable=migratable
                )
        for model in capabilities.iterfind("cpu[@type='kvm']"):
            # These say which models the test machine's own CPU can run.
            model[:] = []
            model.attrib.pop("usable", None)
        file.write_bytes(tostring(capabilities))
    lab.start_host(host)


def cache_of(host: LabHost) -> Path:
    return host.directory / "capabilities"
