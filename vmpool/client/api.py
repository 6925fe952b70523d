"""The typed form of the API methods and records that the engines use.

`api(client).VM.get_record(vm)` is exactly `client.call("VM.get_record", vm)`, but mypy checks the
name, the arguments and the use of the result. Nothing is converted or validated at run time, so the
response of another pool is no more trustworthy for having a type.

To use another method or field, declare it here as docs/api describes it. A reference or a date is a
`str`. An enum is a `str`, or a `Literal` with all its values. An optional parameter has the default
`...`, because the master supplies the value. tests/unit/vmpool/client/test_api.py compares every
declaration with the master's data model.

See docs/design/backups.md#the-engine.
"""

from collections.abc import Callable
from functools import partial
from typing import Literal, NotRequired, Protocol, TypedDict, cast

from vmpool.client.pool_client import PoolClient
from vmpool.client.progress import Progress
from vmpool.client.tasks import run_task


def api(client: PoolClient) -> "Api":
    """Return the API's classes, whose methods are called with `client.call`."""
    return cast("Api", _Proxy(client.call))


def task_api(client: PoolClient, progress: Progress, label: str) -> "Api":
    """Return the API's classes, whose methods run as tasks, with the errors of `run_task`.

    A call waits for its task, and reports the progress under `label`. Only methods that return a
    reference or nothing are suitable, because a task's result is a string.
    """

    def call(method: str, *parameters: object) -> str:
        return run_task(client, progress, method, *parameters, label=label).value

    return cast("Api", _Proxy(call))


class _Proxy:
    """Turns `proxy.VM.start(...)` into `call("VM.start", ...)`."""

    def __init__(self, call: Callable[..., object], class_name: str = "") -> None:
        self._call, self._class_name = call, class_name

    def __getattr__(self, name: str) -> object:
        if self._class_name:
            return partial(self._call, f"{self._class_name}.{name}")
        return _Proxy(self._call, name)


# --- records. Each lists only the fields that code reads; at run time, it has all fields.

StringMap = dict[str, str]
# The fields of a new object, copied from a backup or from another object. The master checks them.
Fields = dict[str, object]
ImportMode = Literal["import", "restore", "preserve", "check", "validation"]
PowerState = Literal["Halted", "Paused", "Running", "Suspended"]
TaskStatus = Literal["pending", "success", "failure", "cancelling", "cancelled"]
VbdMode = Literal["RO", "RW"]


class VmRecord(TypedDict):
    """The record of a VM or of a snapshot."""

    uuid: str
    name_label: str
    power_state: PowerState
    is_a_template: bool
    is_a_snapshot: bool
    is_control_domain: bool
    snapshot_time: str
    snapshot_quiescence: str
    lost_disks: dict[str, str]
    job: StringMap
    working_snapshot: StringMap
    held_replica: StringMap
    replicates: str
    order: int
    start_delay: int
    blocked_operations: StringMap
    other_config: StringMap
    tags: list[str]
    groups: list[str]
    VBDs: list[str]
    VIFs: list[str]
    VTPMs: list[str]


class VdiRecord(TypedDict):
    """The record of a disk."""

    uuid: str
    name_label: str
    type: str
    virtual_size: int
    snapshot_of: str
    job: StringMap
    SR: str
    VBDs: list[str]


class VbdRecord(TypedDict):
    """The record of a VM's drive."""

    VDI: str
    userdevice: str
    type: Literal["CD", "Disk", "Floppy"]
    mode: VbdMode
    bootable: bool
    other_config: StringMap
    qos_algorithm_type: str
    qos_algorithm_params: StringMap
    exclude_from_backups: NotRequired[bool]


class VifRecord(TypedDict):
    """The record of a VM's NIC."""

    VM: str
    network: str
    device: str
    frame_filter_exempt: NotRequired[bool]


class NewNetwork(TypedDict):
    """The fields for `network.create_for_job`."""

    name_label: str
    name_description: str
    MTU: int
    other_config: StringMap
    tags: list[str]


class NetworkRecord(TypedDict):
    """The record of a network."""

    uuid: str
    name_label: str
    bridge: str
    job: StringMap
    VIFs: list[str]


class VmBackupRecord(TypedDict):
    """The pool's record of one VM's backups in one schedule."""

    VM_uuid: str
    schedule: str
    name_label: str
    backups: StringMap
    details: dict[str, StringMap]
    VM_destroyed: NotRequired[bool]


class MessageRecord(TypedDict):
    """The record of an alert."""

    name: str
    about: str
    body: str
    status: str
    timestamp: str


class TaskRecord(TypedDict):
    """The record of a task."""

    status: TaskStatus
    error_info: list[str]


class SubjectRecord(TypedDict):
    """The record of a user or group."""

    scope: list[str]


# --- methods


class _Vm(Protocol):
    def get_record(self, vm: str, /) -> VmRecord: ...
    def get_all_records_where(self, expr: str, /) -> dict[str, VmRecord]: ...
    def get_name_label(self, vm: str, /) -> str: ...
    def get_power_state(self, vm: str, /) -> PowerState: ...
    def get_current_operations(self, vm: str, /) -> StringMap: ...
    def get_blocked_operations(self, vm: str, /) -> StringMap: ...
    def get_guest_metrics(self, vm: str, /) -> str: ...
    def get_snapshots(self, vm: str, /) -> list[str]: ...
    def get_VBDs(self, vm: str, /) -> list[str]: ...
    def get_VIFs(self, vm: str, /) -> list[str]: ...
    def get_VTPMs(self, vm: str, /) -> list[str]: ...
    def query_data_source(self, vm: str, data_source: str, /) -> float: ...
    def set_is_a_template(self, vm: str, value: bool, /) -> None: ...
    def set_blocked_operations(self, vm: str, value: StringMap, /) -> None: ...
    def start(self, vm: str, start_paused: bool, force: bool, /) -> None: ...
    def start_on(self, vm: str, host: str, start_paused: bool, force: bool, /) -> None: ...
    def suspend(self, vm: str, /) -> None: ...
    def resume_on(self, vm: str, host: str, start_paused: bool, force: bool, /) -> None: ...
    def get_resident_on(self, vm: str, /) -> str: ...
    def pool_migrate(self, vm: str, host: str, options: StringMap = ..., /) -> None: ...
    def get_migration_plan(
        self, vm: str, host: str, options: StringMap = ..., /
    ) -> list[dict[str, str]]: ...
    def migrate_send(
        self,
        vm: str,
        dest: StringMap,
        live: bool,
        vdi_map: StringMap = ...,
        vif_map: StringMap = ...,
        options: StringMap = ...,
        vgpu_map: StringMap = ...,
        /,
    ) -> str: ...
    def clone(self, vm: str, new_name: str, /) -> str: ...
    def clean_shutdown(self, vm: str, /) -> None: ...
    def hard_shutdown(self, vm: str, /) -> None: ...
    def snapshot(
        self, vm: str, new_name: str, ignore_vdis: list[str] = ..., ignore_vusbs: bool = ..., /
    ) -> str: ...
    def revert(self, snapshot: str, /) -> None: ...
    def destroy(self, vm: str, /) -> None: ...
    def import_record(
        self,
        args: Fields,
        VBDs: list[Fields],
        VIFs: list[Fields],
        networks: dict[str, StringMap],
        pool_uuid: str = ...,
        mode: ImportMode = ...,
        job_id: str = ...,
        /,
    ) -> str: ...
    def release_from_job(self, vm: str, /) -> None: ...
    def get_awaits_manual_start(self, vm: str, /) -> bool: ...
    def create_working_snapshot(
        self,
        vm: str,
        purpose: str,
        target: str,
        resumable: bool = ...,
        ignore_vdis: list[str] = ...,
        /,
    ) -> str: ...
    def complete_working_snapshot(self, snapshot: str, /) -> None: ...

    # Site replication, in the pool that runs the VM.
    def get_site_replication(self, vm: str, /) -> StringMap: ...
    def replicate_to_pool(
        self, vm: str, site: str, every: int = ..., keep: list[int] = ..., /
    ) -> None: ...
    def report_site_replica(
        self,
        vm: str,
        missing: str = ...,
        progress: str = ...,
        snapshot_time: str = ...,
        size: int = ...,
        halted_incarnation: int = ...,
        /,
    ) -> None: ...
    def switch_over(self, vm: str, is_running_remotely: bool = ..., /) -> None: ...
    def convert_to_replica(self, snapshot: str, /) -> None: ...

    # Site replication, in the pool that holds the replicas.
    def get_held_replica(self, vm: str, /) -> StringMap: ...
    def get_resume_points(self, vm: str, /) -> dict[str, StringMap]: ...
    def prepare_replica(
        self, uuid: str, args: Fields, source: str, takes_over: bool = ..., /
    ) -> None: ...
    def set_replica_disks(self, vm: str, disks: dict[str, StringMap], /) -> None: ...
    def set_resume_point(
        self,
        vm: str,
        userdevice: str,
        base: str,
        base_name: str = ...,
        partial_disk: str = ...,
        offset: int = ...,
        /,
    ) -> None: ...
    def complete_replica(
        self, vm: str, copied: str, snapshot_time: str, quiescence: str = ..., /
    ) -> str: ...
    def retain_replica(self, snapshot: str, seconds: int, /) -> None: ...
    def clone_replica(self, snapshot: str, new_name: str, /) -> str: ...
    def request_failover(self, vm: str, action: str, restore_point: str = ..., /) -> None: ...
    def get_failover_request(self, vm: str, /) -> StringMap: ...
    def promote_replica(self, vm: str, /) -> None: ...


class _VmGuestMetrics(Protocol):
    def get_PV_drivers_detected(self, metrics: str, /) -> bool: ...


class _VmGroup(Protocol):
    def get_uuid(self, group: str, /) -> str: ...


class _VmBackup(Protocol):
    def get_all_records_where(self, expr: str, /) -> dict[str, VmBackupRecord]: ...
    def get_scheduled_VMs(
        self, schedule: str = ..., selection: StringMap = ..., /
    ) -> list[str]: ...
    def set_store(self, schedule: str, store: str, /) -> None: ...
    def report_pool_backup(self, schedule: str, key_id: str, /) -> None: ...
    def report_scrub(self, uuid: str, schedule: str = ..., /) -> None: ...
    def introduce(
        self,
        uuid: str,
        name_label: str,
        backups: StringMap,
        schedule: str = ...,
        details: dict[str, StringMap] = ...,
        /,
    ) -> None: ...


class _Vdi(Protocol):
    def get_delta_format(self, vdi: str, /) -> str: ...
    def get_record(self, vdi: str, /) -> VdiRecord: ...
    def get_uuid(self, vdi: str, /) -> str: ...
    def get_SR(self, vdi: str, /) -> str: ...
    def get_parent(self, vdi: str, /) -> str: ...
    def get_current_operations(self, vdi: str, /) -> StringMap: ...
    def resize(self, vdi: str, size: int, /) -> None: ...
    def destroy(self, vdi: str, /) -> None: ...


class _Vbd(Protocol):
    def get_record(self, vbd: str, /) -> VbdRecord: ...
    def create(self, args: Fields, /) -> str: ...
    def plug(self, vbd: str, /) -> None: ...
    def unplug(self, vbd: str, /) -> None: ...
    def insert(self, vbd: str, vdi: str, /) -> None: ...
    def eject(self, vbd: str, /) -> None: ...
    def destroy(self, vbd: str, /) -> None: ...
    def set_mode(self, vbd: str, value: VbdMode, /) -> None: ...
    def set_other_config(self, vbd: str, value: StringMap, /) -> None: ...
    def set_exclude_from_backups(self, vbd: str, value: bool, /) -> None: ...
    def set_qos_algorithm_type(self, vbd: str, value: str, /) -> None: ...
    def set_qos_algorithm_params(self, vbd: str, value: StringMap, /) -> None: ...


class _Vif(Protocol):
    def get_record(self, vif: str, /) -> VifRecord: ...
    def create(self, args: VifRecord, /) -> str: ...
    def get_MAC(self, vif: str, /) -> str: ...
    def plug(self, vif: str, /) -> None: ...
    def unplug(self, vif: str, /) -> None: ...
    def destroy(self, vif: str, /) -> None: ...


class _Vtpm(Protocol):
    def get_contents(self, vtpm: str, /) -> str: ...
    def destroy(self, vtpm: str, /) -> None: ...


class _Sr(Protocol):
    def get_type(self, sr: str, /) -> str: ...


class _Network(Protocol):
    def get_record(self, network: str, /) -> NetworkRecord: ...
    def create_for_job(self, args: NewNetwork, purpose: str, job_id: str, /) -> str: ...
    def destroy(self, network: str, /) -> None: ...
    def get_counterpart(self, old: StringMap, /) -> str: ...


class _Host(Protocol):
    def get_all(self) -> list[str]: ...
    def get_fence_status(self, host: str, /) -> str: ...
    def read_storage_heartbeat(self, host: str, peer: str, /) -> str: ...
    def get_servertime(self, host: str, /) -> str: ...


class _Pool(Protocol):
    def get_all(self) -> list[str]: ...
    def get_backup_schedules(self, pool: str, /) -> dict[str, StringMap]: ...
    def get_backup_secrets(self, name: str, target: str = ..., /) -> StringMap: ...
    def get_job_objects(self, purpose: str, job_id: str, /) -> StringMap: ...
    def get_retention_hold(self, pool: str, /) -> str: ...
    def get_state_backups(self, pool: str, /) -> dict[str, StringMap]: ...
    def get_site_account(self, name: str, /) -> StringMap: ...


class _Task(Protocol):
    def begin_job(self, job: str, label: str, /) -> str: ...
    def get_record(self, task: str, /) -> TaskRecord: ...
    def get_result(self, task: str, /) -> str: ...
    def set_result(self, task: str, value: str, /) -> None: ...
    def set_progress(self, task: str, value: float, done_bytes: int = ..., /) -> None: ...
    def set_status(self, task: str, value: TaskStatus, /) -> None: ...
    def get_all(self) -> list[str]: ...
    def get_error_info(self, task: str, /) -> list[str]: ...
    def set_error_info(self, task: str, value: list[str], /) -> None: ...


class _Event(Protocol):
    def get_log(self, filter: StringMap, /) -> list[StringMap]: ...  # noqa: A002 - XenAPI's name


class _Message(Protocol):
    def get_all_records_where(self, expr: str, /) -> dict[str, MessageRecord]: ...
    def get_since(self, since: str, /) -> dict[str, MessageRecord]: ...


class _Subject(Protocol):
    def get_all_records(self) -> dict[str, SubjectRecord]: ...


class Api(Protocol):
    """The API's classes, under their names in XenAPI."""

    VM: _Vm
    VM_guest_metrics: _VmGuestMetrics
    VM_group: _VmGroup
    VM_backup: _VmBackup
    VDI: _Vdi
    VBD: _Vbd
    VIF: _Vif
    VTPM: _Vtpm
    SR: _Sr
    network: _Network
    host: _Host
    pool: _Pool
    task: _Task
    event: _Event
    message: _Message
    subject: _Subject
