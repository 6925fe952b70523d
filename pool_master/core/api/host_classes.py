"""Declares the API classes of hosts and their hardware, for the registry in classes.py."""

from collections.abc import Callable
from typing import Final

from pool_master.core.api import views
from pool_master.core.api.accessors import back_reference, class_model
from pool_master.core.api.accounts.external_auth import EXTERNAL_AUTH_FIELDS
from pool_master.core.apply.control_domain import control_domain_of
from pool_master.core.balancing import load_balancing
from pool_master.core.cross_pool import migrate_send
from pool_master.core.hosts import adoption as adoption_methods
from pool_master.core.hosts import (
    data_sources,
    doctor,
    extensions,
    ha_probes,
    machine_actions,
    unresponsive,
)
from pool_master.core.hosts import membership as host_methods
from pool_master.core.maintenance import evacuation as evacuation_methods
from pool_master.core.maintenance import reboot as maintenance_methods
from pool_master.core.maintenance.package_reports import patch_status
from pool_master.core.networks import intended_changes, uplinks
from pool_master.core.networks import pifs as pif_methods
from pool_master.core.reconciler import host_death
from pool_master.core.rules.allowed.host_operations import allowed_host_operations
from pool_master.core.rules.calls import calls_in
from pool_master.core.rules.host_conditions import conditions_of, describe_condition, effect_of
from pool_master.core.rules.vm_traits import Trait, operations_with
from pool_master.core.schema.datamodel import (
    ClassModel,
    Field,
    allowed_operations_field,
    current_operations_field,
    derived,
    fields_of,
    inert,
    with_views,
)
from pool_master.core.state.host import INERT_HOST_FIELDS, Host, HostCpu, HostMetrics
from pool_master.core.state.network import (
    BOND_OF,
    BOND_WITH,
    INERT_PIF_FIELDS,
    INERT_PIF_METRICS_FIELDS,
    VLAN_OF,
    VLANS_ON,
    Pif,
    PifMetrics,
)
from pool_master.core.state.pool import Pool
from pool_master.core.state.pool_record import Certificate, TlsCertificate
from shared.protocol.codec import datetime_from_us
from shared.storage.sr_types import HBA_CAPABILITY
from shared.xenapi.enums import CertificateType, HostOperation
from shared.xenapi.refs import (
    NULL,
    BondRef,
    CertificateRef,
    HostCpuRef,
    HostRef,
    PbdRef,
    PciRef,
    PifRef,
    PusbRef,
    TaskRef,
    VlanRef,
    VmRef,
)
from shared.xenapi.virtual_hardware import PYGRUB


def _resident_vms(pool: Pool, host: Host) -> tuple[VmRef, ...]:
    return tuple(
        ref for ref in pool.residents_of(host.ref) if pool.vms[ref].resident_on == host.ref
    )


_HOST_OPERATIONS: Final = {
    **dict.fromkeys(operations_with(Trait.STARTS), HostOperation.VM_START),
    **dict.fromkeys(operations_with(Trait.RESTORES), HostOperation.VM_RESUME),
    **dict.fromkeys(operations_with(Trait.MIGRATES), HostOperation.VM_MIGRATE),
}


def _current_host_operations(pool: Pool, host: Host) -> dict[TaskRef, HostOperation]:
    """Return the `current_operations` of a host, by task.

    They include its evacuation, the operations on the host itself, and starts, resumes and
    migrations of VMs onto it.
    """
    evacuation = pool.evacuation_of(host.ref)
    operations = {} if evacuation is None else {evacuation: HostOperation.EVACUATE}
    operations |= {
        each.task: HostOperation(each.operation) for each in pool.operations_on(host.ref)
    }
    for ref in pool.residents_of(host.ref):
        vm = pool.vms[ref]
        if vm.scheduled_to_be_resident_on == host.ref:
            for task, kind in vm.current_operations.items():
                if kind in _HOST_OPERATIONS:
                    operations[task] = _HOST_OPERATIONS[kind]
    return operations


def _conditions(pool: Pool, host: Host) -> dict[str, dict[str, str]]:
    """Return the host's `conditions`, with the most severe one for each dependency."""
    return {
        ":".join(filter(None, x.key)): {
            "dependency": x.dependency.value,
            "subject": x.subject,
            "failure": x.failure.value,
            "effect": effect_of(x).name.lower(),
            "text": describe_condition(pool, x, with_detail=True),
            **({"since": f"{datetime_from_us(x.since_us):%Y%m%dT%H:%M:%SZ}"} if x.since_us else {}),
        }
        for x in sorted(conditions_of(pool, host.ref), key=effect_of)
    }


def _certificates(pool: Pool, host: Host) -> tuple[CertificateRef, ...]:
    is_master = host.ref == pool.record.master
    return tuple(pool.certificates) if is_master else ()


def _cpu_info_text(key: str) -> Callable[[Pool, HostCpu], str]:
    """Return a function that derives a CPU's field from its host's `cpu_info[key]`."""
    return lambda pool, cpu: pool.hosts[cpu.host].cpu_info.get(key, "")


def _cpu_info_number(key: str) -> Callable[[Pool, HostCpu], int]:
    """Return a function that derives a CPU's integer field from its host's `cpu_info[key]`.

    A missing or invalid value gives 0.
    """

    def read(pool: Pool, cpu: HostCpu) -> int:
        count = pool.hosts[cpu.host].cpu_info.get(key, "")
        return int(count) if count.isdecimal() else 0

    return read


def pool_cpu_info(pool: Pool, _record: object) -> dict[str, str]:
    """Return the total CPU and socket counts of all hosts, and their CPU vendors.

    The result is empty if no host has reported its CPUs.
    """
    known = [host.cpu_info for host in pool.hosts.values() if host.cpu_info]
    if not known:
        return {}
    counts = {
        key: str(sum(int(cpus.get(key, "") or 0) for cpus in known))
        for key in ("cpu_count", "socket_count")
    }
    vendors = dict.fromkeys(cpus["vendor"] for cpus in known if "vendor" in cpus)
    return {**counts, "vendor": ", ".join(vendors)}


HOST_FIELDS: Final[tuple[Field, ...]] = (
    *with_views(
        fields_of(Host), capabilities=views.capabilities, software_version=views.software_version
    ),
    derived(
        "multipathing",
        bool,
        "whether the host combines its paths to a shared LUN, which it does if it supports such SRs",
        lambda _pool, host: HBA_CAPABILITY in host.capabilities,
    ),
    derived(
        "supported_bootloaders",
        tuple[str, ...],
        "the values of VM.PV_bootloader that the host supports: pygrub if it has grub-pc-bin",
        lambda _pool, host: (PYGRUB,) if PYGRUB in host.capabilities else (),
    ),
    derived(
        "patch_status",
        dict[str, str],
        "vmpool extension: the numbers of pending `updates` and `security_updates`, the time "
        "`security_since`, the `reboot_reasons`, why patching is `disabled`, and the `problem` of the "
        "last check or patch; other keys are internal; empty until the machine has reported",
        lambda pool, host: patch_status(pool, host.uuid),
    ),
    derived("PCIs", tuple[PciRef, ...], "the host's PCI functions", back_reference("host.PCIs")),
    derived("PUSBs", tuple[PusbRef, ...], "the host's USB devices", back_reference("host.PUSBs")),
    derived(
        "resident_VMs", tuple[VmRef, ...], "VMs currently resident on this host", _resident_vms
    ),
    derived(
        "control_domain",
        VmRef,
        "the VM record that represents the host's own operating system",
        lambda _pool, host: control_domain_of(host.ref),
    ),
    allowed_operations_field(allowed_host_operations),
    derived(
        "PBDs", tuple[PbdRef, ...], "the host's connections to SRs", back_reference("host.PBDs")
    ),
    current_operations_field(_current_host_operations),
    derived(
        "failback_VMs",
        tuple[VmRef, ...],
        "vmpool extension: the VMs that were evacuated for maintenance and return when the host is "
        "enabled",
        lambda pool, host: tuple(vm for vm in host.evacuated if vm in pool.vms),
    ),
    derived(
        "pending_power_action",
        str,
        "vmpool extension: reboot or shutdown, from the request until the host is back; otherwise "
        "empty",
        lambda _pool, host: host.pending_power_action or "",
    ),
    derived(
        "conditions",
        dict[str, dict[str, str]],
        "vmpool extension: the impaired dependencies of the host's guests. Each has a `dependency`, "
        "a `subject` (an SR's UUID, a bridge, or empty), a `failure`, an `effect` (warning, "
        "degraded, delayed or blocked), a `text` for display, and `since` if the agent reports it",
        _conditions,
    ),
    derived(
        "host_CPUs",
        tuple[HostCpuRef, ...],
        "the host's physical CPUs",
        back_reference("host.host_CPUs"),
    ),
    derived(
        "certificates",
        tuple[CertificateRef, ...],
        "the certificate of the pool's API if this host is the pool master; otherwise empty",
        _certificates,
    ),
    derived("PIFs", tuple[PifRef, ...], "physical network interfaces", back_reference("host.PIFs")),
    *EXTERNAL_AUTH_FIELDS,
    *INERT_HOST_FIELDS,
)

HOST_CPU_FIELDS: Final[tuple[Field, ...]] = (
    *fields_of(HostCpu),
    derived("vendor", str, "the vendor of the physical CPU", _cpu_info_text("vendor")),
    derived("speed", int, "the speed of the physical CPU (MHz)", _cpu_info_number("speed")),
    derived("modelname", str, "the model name of the physical CPU", _cpu_info_text("modelname")),
    derived("family", int, "the family of the physical CPU", _cpu_info_number("family")),
    derived("model", int, "the model number of the physical CPU", _cpu_info_number("model")),
    derived("stepping", str, "the stepping of the physical CPU", _cpu_info_text("stepping")),
    derived(
        "flags",
        str,
        "the features of the physical CPU, by their libvirt names",
        _cpu_info_text("features"),
    ),
    inert("features", str, ""),
    inert("utilisation", float, 0.0),
)

CERTIFICATE_FIELDS: Final[tuple[Field, ...]] = (
    *fields_of(Certificate),
    *fields_of(TlsCertificate, under="config"),
    derived(
        "fingerprint",
        str,
        "the same as fingerprint_sha256",
        lambda _pool, certificate: certificate.config.fingerprint_sha256,
    ),
    derived(
        "host",
        HostRef,
        "the pool master, whose API presents this certificate",
        lambda pool, _certificate: pool.record.master,
    ),
    inert("name", str, ""),
    inert("type", CertificateType, CertificateType.HOST),
)

PIF_FIELDS: Final[tuple[Field, ...]] = (
    *fields_of(Pif),
    derived(
        "VLAN_master_of",
        VlanRef,
        "the VLAN whose untagged traffic this interface carries",
        lambda pool, pif: next(iter(pool.linked_refs(VLAN_OF, pif.ref)), NULL),
    ),
    derived(
        "bond_slave_of",
        BondRef,
        "the bond that this interface is a member of",
        lambda pool, pif: next(iter(pool.linked_refs(BOND_WITH, pif.ref)), NULL),
    ),
    derived(
        "management",
        bool,
        "indicates whether the control software is listening for connections on this interface",
        pif_methods.is_management,
    ),
    derived(
        "bond_master_of",
        tuple[BondRef, ...],
        "the bond that this interface represents",
        back_reference(BOND_OF),
    ),
    derived(
        "VLAN_slave_of",
        tuple[VlanRef, ...],
        "the VLANs whose tagged traffic this interface carries",
        back_reference(VLANS_ON),
    ),
    *INERT_PIF_FIELDS,
)

HOST_METHODS: Final = (
    *calls_in(host_methods, adoption_methods, data_sources, evacuation_methods),
    *calls_in(maintenance_methods, host_death, doctor, machine_actions, unresponsive, ha_probes),
    *calls_in(load_balancing, intended_changes),
    *calls_in(migrate_send, extensions, pif_methods, of="host"),
)

HOST_CLASSES: Final[tuple[ClassModel, ...]] = (
    class_model(
        "host",
        """A physical host.

        The hidden method `create` admits a host to the pool, which accepts the host's agent from
        then on. If the host is already a member, nothing changes.

        `allowed_operations` contains `evacuate`. For an enabled host it also contains `provision`,
        `vm_start`, `vm_resume` and `vm_migrate`, and for a disabled host `enable`. During an
        evacuation, `evacuate` and `enable` fail with OTHER_OPERATION_IN_PROGRESS. No operation is
        allowed on a lost or unreachable host (HOST_OFFLINE).

        ## Lost and unreachable hosts

        A host must renew its lease every few seconds. If it cannot, it self-fences: it freezes or
        kills the guests that high availability would restart elsewhere. It does not self-fence if
        all other hosts report that they have no lease either. Its other guests keep running in any
        case (docs/design/leases-and-fencing.md).

        A host that has stopped responding ends up in one of two states. In both,
        `host_metrics.live` is false.

        - It is lost if it certainly runs no guests any more. Its pending operations fail with
          HOST_OFFLINE.
        - It is unreachable if it may still be running guests. Operations on these VMs wait for the
          host, and the VMs cannot be reset.

        The host's VMs keep their recorded state until the host returns, or until an operator or
        high availability resets them.
        """,
        HOST_FIELDS,
        HOST_METHODS,
    ),
    class_model("host_metrics", "The metrics of a host", fields_of(HostMetrics)),
    class_model("host_cpu", "A physical CPU", HOST_CPU_FIELDS),
    class_model("Certificate", "The TLS certificate of the pool's API", CERTIFICATE_FIELDS),
    class_model(
        "PIF",
        """A physical network interface.

        `device` is the bridge's uplink, which is a physical NIC or a bond. `VLAN` is the VLAN tag
        on that uplink. For a bridge without an uplink, such as `virbr0`, `device` is the NIC name
        with the same number (`eth0`). If another PIF of the host already has that name, it is the
        bridge's own name.
        """,
        PIF_FIELDS,
        calls_in(pif_methods, uplinks),
    ),
    class_model(
        "PIF_metrics",
        "The metrics associated with a physical network interface",
        (*fields_of(PifMetrics), *INERT_PIF_METRICS_FIELDS),
    ),
)
