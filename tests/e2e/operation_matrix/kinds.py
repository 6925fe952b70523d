"""Creates each kind of VM as the guides do. Each VM is halted, and its disks have content."""

from collections.abc import Callable
from typing import Final

from tests.e2e.operation_matrix.pools import DISK_BYTES, MEMORY_BYTES
from tests.e2e.operation_matrix.subject import Subject
from tests.e2e.operation_matrix.table import Kind, State, Storage

_MEMORY: Final = ("--memory", MEMORY_BYTES)
ISO_NAME: Final = "installer.iso"


def _plain(subject: Subject, *options: object, size: int = DISK_BYTES) -> None:
    subject.vm = subject.create("vm", "create", subject.name, *_MEMORY, "--disk", size, *options)
    subject.write()


def _cloud(subject: Subject) -> None:
    image, user_data = subject.directory / "cloud.raw", subject.directory / "user-data"
    image.write_bytes(b"cloud image".ljust(DISK_BYTES, b"\0"))
    user_data.write_text("#cloud-config\ntimezone: UTC\n")
    options = ("--name", subject.name, *_MEMORY, "--cloud-init", user_data)
    subject.vm = subject.create("vm", "import", image, *options)
    subject.write()
    assert len(subject.content.disks) == 2


def _iso(subject: Subject) -> None:
    api, image = subject.api, subject.directory / ISO_NAME
    if not api.VDI.get_by_name_label(ISO_NAME):
        image.write_bytes(b"installer".ljust(DISK_BYTES, b"\0"))
        library = api.SR.get_uuid(subject.pool.library)
        subject.run("vdi", "import", image, "--name", ISO_NAME, "--sr", library)
    subject.run("vm", "install", subject.name, "--iso", ISO_NAME, *_MEMORY, "--disk", DISK_BYTES)
    (subject.vm,) = api.VM.get_by_name_label(subject.name)
    api.VM.hard_shutdown(subject.vm)
    subject.write()


def _windows(subject: Subject) -> None:
    _plain(subject, "--boot-order", "cd", "--secure-boot", "--tpm")
    subject.api.VM.add_to_platform(subject.vm, "disk_type", "sata")
    subject.api.VM.add_to_platform(subject.vm, "nic_type", "e1000")


def _snapshots(subject: Subject) -> None:
    _plain(subject)
    subject.take_snapshot()
    subject.write()
    subject.enter(State.RUNNING)
    subject.take_snapshot("--memory")
    subject.api.VM.hard_shutdown(subject.vm)
    subject.write()


def _linked(subject: Subject) -> None:
    _plain(subject)
    subject.api.VM.set_name_label(subject.vm, "original")
    subject.others[subject.vm] = subject.content
    subject.vm = subject.create("vm", "clone", "original", subject.name)
    subject.write()


def _two_srs(subject: Subject) -> None:
    _plain(subject)
    subject.run("vm", "add-disk", subject.name, DISK_BYTES, "--sr", subject.pool.other_sr())
    subject.write()


def _protected(subject: Subject) -> None:
    _plain(subject)
    # Each job of the schedule starts an interpreter, so most backups are written by the command.
    subject.run("backup", "run", "--vm", subject.name, "--to", subject.store, "--new")
    schedule = {"target": str(subject.store), "time": "", "verify": "0"}
    subject.api.pool.set_backup_schedule(subject.api.pool.get_all()[0], schedule)
    subject.run("vm", "replicate", subject.name, "--to", "host2", "--every", "1h", "--wait")
    subject.write()


def _adopted(subject: Subject) -> None:
    subject.pool.start_foreign_domain(subject.name)
    subject.run("host", "adopt", "host1", "--vm", subject.name)
    (subject.vm,) = subject.api.VM.get_by_name_label(subject.name)
    subject.api.VM.hard_shutdown(subject.vm)
    if subject.cell.storage is not Storage.LOCAL:
        subject.api.VDI.pool_migrate(subject.disks()["0"], subject.pool.default_sr, {})
    subject.write()


def _usb(subject: Subject) -> None:
    _plain(subject)
    api, host = subject.api, subject.pool.hosts_by_name["host1"]
    ((device, record),) = api.PUSB.get_all_records_where(f'field "host" = "{host}"').items()
    api.PUSB.set_passthrough_enabled(device, True)
    api.VUSB.create(subject.vm, record["USB_group"], {})


BUILDERS: Final[dict[Kind, Callable[[Subject], None]]] = {
    Kind.CLOUD: _cloud,
    Kind.ISO: _iso,
    Kind.WINDOWS: _windows,
    Kind.SNAPSHOTS: _snapshots,
    Kind.LINKED: _linked,
    Kind.TWO_SRS: _two_srs,
    Kind.HUGE: lambda subject: _plain(subject, size=4 << 40),
    Kind.PROTECTED: _protected,
    Kind.ADOPTED: _adopted,
    Kind.USB: _usb,
    Kind.TEMPLATE: lambda subject: _plain(subject, "--template"),
}
