"""Fills pools with test data for the web UI, from empty to thousands of VMs."""

from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from itertools import cycle
from pathlib import Path
from typing import Any, Final
from uuid import uuid4

from host_agent.shell.simulated.storage import USED_PERCENT_KEY, DirectoryMapping
from tests.support.vms import vm_record

LONG: Final = "customer-portal-production-europe-frankfurt-availability-zone-2-replica-"
# Difficult names: very long, empty, with markup, and in other scripts.
NAMES: Final = (
    "web1",
    "a database whose owner likes to use whole sentences as names, and did not stop after the "
    "first one",
    f"{LONG}07",
    f"{LONG}08",
    "x" * 300,
    '<b>bold</b> & "quoted" \\ 100 % {name}',
    "خادم قاعدة البيانات الرئيسي للمبيعات",
    "שרת הדואר",
    "база данных бухгалтерии за прошлый год",
    "数据库服务器",
    "🚀 launch 🎉",
    "",
    " ",
    "10.20.30.40",
)
TAGS: Final = (
    "customer/web",
    "customer/database/production/with/many/levels/below",
    f"{LONG}tag",
    "staging",
    "приложения",
)
GIB: Final = 1 << 30
# In the largest pool, every second VM among this many runs.
RUNNING_AMONG: Final = 3_000
# The VMs of a small company: name, memory in GiB, CPUs, tag and host. A halted VM has no host.
TYPICAL_VMS: Final = (
    ("database", 16, 8, "production/shop", "host1"),
    ("web1", 4, 2, "production/shop", "host1"),
    ("web2", 4, 2, "production/shop", "host2"),
    ("cache", 8, 2, "production/shop", "host3"),
    ("mail", 8, 4, "production/office", "host3"),
    ("files", 6, 2, "production/office", "host2"),
    ("wiki", 2, 1, "production/office", "host3"),
    ("vpn", 1, 1, "infrastructure", "host1"),
    ("dns", 1, 1, "infrastructure", "host2"),
    ("monitoring", 6, 4, "infrastructure", "host1"),
    ("build", 16, 8, "development", "host2"),
    ("staging", 8, 4, "development", "host3"),
    ("windows-test", 8, 4, "development", ""),
    ("old-intranet", 4, 2, "", ""),
)
MEMORY_FIELDS: Final = (
    "memory_static_max",
    "memory_dynamic_max",
    "memory_dynamic_min",
    "memory_static_min",
)


def fill_with_nothing(_xenapi: Any) -> None:
    """Leave the pool empty."""


def fill_with_one(xenapi: Any) -> None:
    """Create one small running VM with a disk."""
    vm = xenapi.VM.create(vm_record("vm1"))
    add_disk(xenapi, vm, "vm1 disk", 0)
    xenapi.VM.start(vm, False, False)


def fill_with_typical(xenapi: Any) -> None:
    """Create TYPICAL_VMS, with HA, two weeks of fictitious backups, VLANs and users."""
    (pool,) = xenapi.pool.get_all()
    now = datetime.now(UTC)
    days = [f"{now - timedelta(days=age):%Y-%m-%dT%H}-00-00Z" for age in range(14)]
    schedule = {"target": "/srv/backups", "time": f"{now:%H}:00", "keep_daily": "14"}
    trunk = next(pif for pif in xenapi.PIF.get_all() if xenapi.PIF.get_physical(pif))
    for name, tag in (("office", "10"), ("dmz", "20")):
        xenapi.pool.create_VLAN_from_PIF(trunk, xenapi.network.create({"name_label": name}), tag)
    backed_up = {}
    for name, gib, cpus, tag, host in TYPICAL_VMS:
        sizes = dict.fromkeys(MEMORY_FIELDS, str(gib * GIB))
        sizes |= dict.fromkeys(("VCPUs_max", "VCPUs_at_startup"), str(cpus))
        vm = xenapi.VM.create(vm_record(name, tags=[tag] if tag else [], **sizes))
        add_disk(xenapi, vm, f"{name}-root", 0, gib=16 + 6 * gib)
        add_interface(xenapi, vm, xenapi.PIF.get_network(trunk), 0)
        if tag.startswith(("production", "infrastructure")):
            xenapi.VM.set_ha_restart_priority(vm, "restart")
            backed_up[xenapi.VM.get_uuid(vm)] = name
        if host:
            xenapi.VM.start_on(vm, xenapi.host.get_by_name_label(host)[0], False, False)
    xenapi.pool.enable_ha([], {})
    xenapi.pool.set_ha_host_failures_to_tolerate(pool, 1)
    xenapi.pool.set_backup_schedule(pool, {**schedule, "VMs": ",".join(backed_up)})
    for number, (uuid, name) in enumerate(backed_up.items()):
        states = {
            day: "untested" if (age + number) % 3 else "booted" for age, day in enumerate(days)
        }
        sizes = {day: str((number + 2 + age % 3) * 190 << 20) for age, day in enumerate(days)}
        details = {day: {"checksums": "true", "stored": size} for day, size in sizes.items()}
        xenapi.VM_backup.introduce(uuid, name, states, "", details)
    hourly = {"name_label": "hourly", "type": "snapshot", "frequency": "hourly", "enabled": True}
    xenapi.VMSS.create({**hourly, "retained_snapshots": "6", "schedule": {"min": "45"}})
    create_users(xenapi, ["anna", "ben"])
    xenapi.pool.add_to_other_config(pool, "site-accounts", "branch-office")


def add_incidents(xenapi: Any, directory: Path) -> None:
    """Add rows to the views that are empty in a healthy, idle pool.

    The pool from `fill_with_typical` gets a replica on local SRs below `directory`, a replication
    job that never finishes, a failed task, a critical alert and an overdue backup.
    """
    hosts = [xenapi.host.get_by_name_label(name)[0] for name in ("host1", "host2")]
    srs = []
    for number, host in enumerate(hosts, 1):
        config = {"location": str(directory / f"local{number}")}
        srs.append(
            xenapi.SR.create(host, config, "0", f"Local {number}", "", "file", "user", False, {})
        )
    replicated = xenapi.VM.create(vm_record("printing"))
    add_disk(xenapi, replicated, "printing-root", 0, sr=srs[0])
    xenapi.VM.start(replicated, False, False)
    xenapi.VM.replicate(replicated, hosts[1], "OpaqueRef:NULL", 300, 0)
    (database,) = xenapi.VM.get_by_name_label("database")
    xenapi.VM.replicate_to_pool(database, "branch-office", 900, [24, 7])
    too_large = xenapi.VM.create(
        vm_record("analytics", **dict.fromkeys(MEMORY_FIELDS, str(512 * GIB)))
    )
    xenapi.Async.VM.start(too_large, False, False)
    (pool,) = xenapi.pool.get_all()
    schedule = xenapi.pool.get_backup_schedule(pool)
    uuid = xenapi.VM.get_uuid(replicated)
    xenapi.pool.set_backup_schedule(pool, {**schedule, "VMs": f"{schedule['VMs']},{uuid}"})
    xenapi.message.create("DISK_FAILED", 1, "VM", uuid, "The disk of printing has I/O errors.")


def fill_with_some(xenapi: Any) -> None:
    """Create 30 VMs with difficult names, and networks, users, alerts and backups.

    The second VM gets many disks, NICs and snapshots.
    """
    vms = []
    for number in range(30):
        name = NAMES[number] if number < len(NAMES) else f"vm{number}"
        tags = [TAGS[number % len(TAGS)]] if number % 3 else []
        description = " ".join(["A description that repeats."] * (number % 5))
        memory = str((number + 1) * 100 << 20)
        sizes = dict.fromkeys(MEMORY_FIELDS, memory)
        vm = xenapi.VM.create(vm_record(name, tags=tags, name_description=description, **sizes))
        vms.append(vm)
        add_disk(xenapi, vm, f"{name[:80]} disk", 0)
        if number % 4:
            xenapi.VM.start(vm, False, False)
    networks = [
        xenapi.network.create({"name_label": name, "name_description": "", "other_config": {}})
        for name in (*NAMES[1:7], *(f"network{number}" for number in range(12)))
    ]
    for device in range(1, 12):
        add_disk(xenapi, vms[1], NAMES[device], device)
    for device, network in enumerate(networks[:7]):
        add_interface(xenapi, vms[1], network, device)
    for name in NAMES[:8]:
        xenapi.VM.snapshot(vms[1], name)
    create_users(xenapi, [NAMES[2], "carol@example.org", "operators"])
    create_alerts(xenapi, 30, vms[1])
    create_backup_records(xenapi, vms)
    group = {"name_label": NAMES[1], "name_description": "", "placement": "anti_affinity"}
    xenapi.VM.set_groups(vms[1], [xenapi.VM_group.create(group)])
    xenapi.VM.set_is_a_template(vms[8], True)
    (pool,) = xenapi.pool.get_all()
    xenapi.pool.set_machines(pool, {str(uuid4()): {"name": "host1", "needed": ""}})
    xenapi.host.create(str(uuid4()), "joining host", "", "", "192.0.2.7")


def fill_with_thousands(xenapi: Any, count: int = 10_000) -> None:
    """Create `count` tagged VMs, 1,500 of them running, and 90 additional offline hosts."""
    for number in range(90):
        xenapi.host.create(
            str(uuid4()), f"rack{number // 10}-{number % 10}", "", "", f"192.0.2.{number}"
        )
    kinds = cycle(("web", "database", "mail", "build", "desktop"))
    vms = []
    for number, kind in zip(range(count), kinds, strict=False):
        tags = [f"customer{number % 40}/{kind}"]
        vms.append(xenapi.VM.create(vm_record(f"{kind}-{number:04}", tags=tags)))
        if number % 10 == 0:
            add_disk(xenapi, vms[-1], f"{kind}-{number:04} disk", 0)
        if number % 2 and number < RUNNING_AMONG:
            xenapi.VM.start(vms[-1], False, False)
    create_alerts(xenapi, 200, vms[1])
    create_backup_records(xenapi, vms[:500])


def add_disk(xenapi: Any, vm: str, name: str, device: int, *, gib: int = 1, sr: str = "") -> None:
    """Create a disk in `sr` or else the default SR, and attach it to a VM as `device`."""
    (pool,) = xenapi.pool.get_all_records().values()
    kind = {"type": "user", "sharable": False, "read_only": False, "other_config": {}}
    size = {"name_label": name, "SR": sr or pool["default_SR"], "virtual_size": str(gib * GIB)}
    disk = xenapi.VDI.create({**size, **kind})
    attachment = {"VM": vm, "VDI": disk, "userdevice": str(device), "empty": False}
    unused = {"other_config": {}, "qos_algorithm_type": "", "qos_algorithm_params": {}}
    xenapi.VBD.create({**attachment, **unused, "type": "Disk", "mode": "RW", "bootable": False})


def add_interface(xenapi: Any, vm: str, network: str, device: int) -> None:
    """Connect a VM to a network as `device`."""
    record = {"device": str(device), "network": network, "VM": vm, "MAC": "", "MTU": "1500"}
    unused = {"other_config": {}, "qos_algorithm_type": "", "qos_algorithm_params": {}}
    xenapi.VIF.create({**record, **unused})


def occupy_disks(xenapi: Any, directory: Path) -> None:
    """Make the simulated disks of the pool below `directory` occupy space. They are empty otherwise."""
    for disks in directory.rglob("*.disks"):
        DirectoryMapping(disks)[USED_PERCENT_KEY] = b"60"
    (pool,) = xenapi.pool.get_all()
    xenapi.SR.scan(xenapi.pool.get_default_SR(pool))


def create_users(xenapi: Any, names: list[str]) -> None:
    """Create a user with the role vm-admin for each name."""
    (role,) = xenapi.role.get_by_name_label("vm-admin")
    for name in names:
        user = xenapi.subject.create({"subject_identifier": name, "other_config": {}})
        xenapi.subject.set_password(user, str(uuid4()))
        xenapi.subject.add_to_roles(user, role)


def create_alerts(xenapi: Any, count: int, vm: str) -> None:
    """Create `count` VM_CRASHED alerts and one custom alert about a VM."""
    uuid = xenapi.VM.get_uuid(vm)
    for number in range(count):
        body = f"The guest of {NAMES[number % 4]} crashed and was restarted."
        xenapi.message.create("VM_CRASHED", 2 + number % 2, "VM", uuid, body)
    advice = "A disk is read-only. Run `vmpool vdi list` to find it."
    xenapi.message.create("DISK_FAILED", 3, "VM", uuid, advice)


def create_backup_records(xenapi: Any, vms: list[str]) -> None:
    """Set a backup schedule, and register fictitious restore points for every second VM.

    No backup files are written.
    """
    (pool,) = xenapi.pool.get_all()
    xenapi.pool.set_backup_schedule(pool, {"target": "/srv/backups/of/all/vms", "time": "01:00"})
    states = cycle(("booted", "untested", "failed"))
    for vm, state in zip(vms[::2], states, strict=False):
        restore_points = {f"2026-12-{day:02}T01-00-00Z": state for day in range(1, 20)}
        xenapi.VM_backup.introduce(
            xenapi.VM.get_uuid(vm), xenapi.VM.get_name_label(vm), restore_points, ""
        )


# The number of hosts and the fill function of each pool, by name.
POOLS: Final[dict[str, tuple[int, Callable[[Any], None]]]] = {
    "none": (1, fill_with_nothing),
    "one": (1, fill_with_one),
    "typical": (3, fill_with_typical),
    "some": (3, fill_with_some),
    "thousands": (8, fill_with_thousands),
}
