"""The web UI covers what the CLI covers, and asks before it destroys anything.

Each CLI command and each VM setting has a place in the web UI, or a reason why it has none. Daily
work must have a place. A place is a path of labels, and the file in `ui/src` that has the last label.
"""

import re
from functools import cache
from pathlib import Path
from typing import Any, Final, NamedTuple

import pytest
import typer

from shared.settings.definitions import settings_of
from vmpool.cli import app as cli
from vmpool.cli.suggestions import commands_of

SOURCES: Final = Path(__file__).parents[1] / "ui" / "src"


class Place(NamedTuple):
    """The labels that lead to a control, separated by " > ", and the file of the last label."""

    labels: str
    file: str


ON_A_MACHINE: Final = (
    "It changes or examines the machine on which it runs, and needs a shell there."
)
RECOVERY: Final = (
    "It is a step of a runbook for a disaster, in which the web UI may be unavailable."
)
LOCAL_FILES: Final = "It reads or writes files, keys or sockets on the administrator's computer."
TEST_TOOL: Final = "It is a tool for trials and tests, and does not manage a production pool."
ONE_TIME: Final = "It is needed once, when a pool or an integration is set up."

# Each key lists commands, separated by commas.
COMMANDS: Final[dict[str, Place | str]] = {
    "status": Place("Dashboard", "navigation/navigation.ts"),
    "top": Place("VMs > CPU", "vm-list/columns.tsx"),
    "events, audit": Place("Audit log", "history/audit-log-view.tsx"),
    "why": Place("Explain", "history/explanation.tsx"),
    "doctor": Place("Hosts > System > Diagnostics", "host/system.tsx"),
    "validate": Place("Validation > Start validation", "validation/validation-view.tsx"),
    "support-bundle, completion, provider install, inventory": LOCAL_FILES,
    "seed-demo, up, sim, lab up, lab down, lab status": TEST_TOOL,
    # VMs
    "vm list": Place("VMs > Inventory", "vm-list/vms.tsx"),
    "vm show": Place("VMs > Overview", "vm/panel.tsx"),
    "vm create, vm install": Place("New VM", "navigation/header.tsx"),
    "image list, image download": Place("New VM > Cloud images", "vm/create.tsx"),
    "vm start, vm poweron": Place("VMs > Start", "vm/actions.ts"),
    "vm stop": Place("VMs > Shut down", "vm/actions.ts"),
    "vm reboot": Place("VMs > More > Reboot", "vm/actions.ts"),
    "vm resume": Place("VMs > Resume", "vm/actions.ts"),
    "vm unpause": Place("VMs > Unpause", "vm/actions.ts"),
    "vm poweroff": Place("VMs > More > Power off", "vm/menu-actions.ts"),
    "vm reset": Place("VMs > More > Reset", "vm/menu-actions.ts"),
    "vm pause": Place("VMs > More > Pause", "vm/menu-actions.ts"),
    "vm suspend": Place("VMs > More > Suspend", "vm/menu-actions.ts"),
    "vm console": Place("VMs > Console", "vm/panel.tsx"),
    "vm destroy": Place("VMs > More > Delete", "vm/panel.tsx"),
    "vm migrate": Place("VMs > More > Migrate", "vm/panel.tsx"),
    "vm clone": Place("VMs > More > Clone", "vm/panel.tsx"),
    "vm copy": Place("VMs > More > Clone > Full copy on the same storage", "vm/clone.tsx"),
    "vm export": Place("VMs > More > Export", "vm/panel.tsx"),
    "vm import, vdi import": Place("Storage > Import files", "storage/srs.tsx"),
    "vm snapshot": Place("VMs > Snapshots > Take snapshot", "vm/snapshots.tsx"),
    "vm revert": Place("VMs > Snapshots > Revert", "vm/snapshots.tsx"),
    "vm replicate": Place("VMs > Overview > Replicate to host", "vm/overview.tsx"),
    "vm failover": Place("VMs > Overview > Fail over to replica", "vm/overview.tsx"),
    "vm restore-points, backup list": Place("Backups > Restore point", "backups/backup-table.tsx"),
    "vm protect": Place("VMs > More > Protect", "vm/bulk-actions.tsx"),
    "vm set": Place("VMs > More > Edit settings", "vm/panel.tsx"),
    "vm rename": Place("VMs > Edit > Name", "vm/forms.tsx"),
    "vm memory": Place("VMs > Edit > Memory (GiB)", "vm/forms.tsx"),
    "vm vcpus": Place("VMs > Edit > CPUs", "vm/forms.tsx"),
    "vm add-tag": Place("VMs > Tag", "vm/bulk-actions.tsx"),
    "vm remove-tag": Place("VMs > More > Remove tag", "vm/bulk-actions.tsx"),
    "vm update-certificates": Place("VMs > Overview > Update certificates", "vm/certificates.tsx"),
    "vm upgrade-hardware": Place("VMs > Overview > Upgrade hardware", "vm/hardware-version.tsx"),
    "vm add-disk": Place("VMs > Devices > Add disk", "vm/devices.tsx"),
    "vm accept-disk-loss": Place("Devices > Accept loss", "vm/lost-disks.tsx"),
    "vm detach-disk, vm destroy-disk, vm remove-nic": Place("Devices > Remove", "vm/devices.tsx"),
    "vm exclude-disk, vm include-disk": Place("Devices > Exclude from backups", "vm/devices.tsx"),
    "vm limit-disk, vm limit-nic": Place("VMs > Devices > Limits", "vm/devices.tsx"),
    "vm eject-cd": Place("VMs > Devices > CD drive medium", "vm/drive.tsx"),
    "vm add-nic": Place("VMs > Devices > Add interface", "vm/devices.tsx"),
    "vm connect-nic": Place("VMs > Devices > Connect", "vm/devices.tsx"),
    "vm disconnect-nic": Place("VMs > Devices > Disconnect", "vm/devices.tsx"),
    "vm add-pci": Place("VMs > Devices > Add PCI device", "vm/pci.tsx"),
    "vm remove-pci": Place("VMs > Devices > Remove", "vm/pci.tsx"),
    "vm remove-usb": "Only XenAPI clients can add USB devices, and they also remove them.",
    "vm reset-power-state": "Declare dead resets the power state of all VMs of a lost host.",
    "group list, group show": Place("VMs > Groups > Members", "vm-list/groups.tsx"),
    "group create": Place("VMs > Groups > Add group", "vm-list/groups.tsx"),
    "group destroy": Place("VMs > Groups > Remove", "vm-list/groups.tsx"),
    "group add-vm, group remove-vm": Place("VMs > Edit > Member of group", "vm/forms.tsx"),
    "schedule list": Place("VMs > Snapshot schedules", "vm-list/vms.tsx"),
    "schedule create": Place("Snapshot schedules > Add schedule", "vm-list/snapshot-schedules.tsx"),
    "schedule set": Place("Snapshot schedules > Edit schedule", "vm-list/snapshot-schedules.tsx"),
    "schedule run": Place("Snapshot schedules > Run now", "vm-list/snapshot-schedules.tsx"),
    "schedule destroy": Place("Snapshot schedules > Remove", "vm-list/snapshot-schedules.tsx"),
    "schedule add-vm, schedule remove-vm": Place("Schedule > Snapshot schedule", "vm/schedule.tsx"),
    "schedule move-all": ONE_TIME,
    # Storage and networks
    "vdi list": Place("Storage > Disks", "storage/srs.tsx"),
    "vdi migrate": Place("VMs > Devices > Move to", "storage/disk.tsx"),
    "vdi resize": Place("VMs > Devices > Resize", "storage/disk.tsx"),
    "vdi destroy": Place("Storage > Disks > Delete", "storage/disk-table.tsx"),
    "vdi export": Place("VMs > More > Export > Format", "vm/export.tsx"),
    "vdi choose, sr set-password": RECOVERY,
    "sr list": Place("Storage > Repositories", "storage/srs.tsx"),
    "sr create": Place("Storage > Add storage", "storage/srs.tsx"),
    "sr paths": Place("Storage > Paths", "storage/panel.tsx"),
    "sr usage": Place("Storage > Storage usage", "storage/panel.tsx"),
    "sr scan": Place("Storage > Rescan", "storage/panel.tsx"),
    "sr plug": Place("Storage > Connect", "storage/panel.tsx"),
    "sr forget": Place("Storage > More > Disconnect", "storage/panel.tsx"),
    "sr default": Place("Storage > More > Set as default", "storage/panel.tsx"),
    "sr accept-rollback": Place("Storage > Accept older copy", "storage/panel.tsx"),
    "sr relocate": Place("Storage > More > Change location", "storage/panel.tsx"),
    "network list": Place("Networks", "network/networks.tsx"),
    "network create": Place("Networks > Add network", "network/networks.tsx"),
    "network plug": Place("Networks > Retry on", "network/networks.tsx"),
    "network destroy": Place("Networks > Delete", "network/networks.tsx"),
    "network set": ONE_TIME,
    "security-group list, security-group show": Place(
        "Networks > Security groups", "network/security-groups.tsx"
    ),
    "security-group create": Place("Networks > Add security group", "network/security-groups.tsx"),
    "security-group add-rule, security-group remove-rule": Place(
        "Networks > Edit", "network/security-groups.tsx"
    ),
    "security-group destroy": Place("Networks > Delete", "network/security-groups.tsx"),
    "security-group set-default": Place(
        "Networks > Default security groups of", "network/networks.tsx"
    ),
    "security-group add-vm, security-group remove-vm": Place(
        "VMs > Devices > Edit interface", "vm/devices.tsx"
    ),
    "network bridge": ON_A_MACHINE,
    # Backups and other pools
    "backup schedule": Place("Backups > Add schedule", "backups/backups.tsx"),
    "backup run": Place("Backups > Back up now", "backups/backups.tsx"),
    "backup scrub": Place("Backups > Scrub", "backups/backups.tsx"),
    "backup restore": Place("Backups > Restore", "backups/backup-table.tsx"),
    "backup files": Place("Backups > Restore files", "backups/backup-table.tsx"),
    "backup verify": Place("Backups > Test boot", "backups/backup-table.tsx"),
    "backup pin": Place("Backups > Pin", "backups/backup-table.tsx"),
    "backup unpin": Place("Backups > Unpin", "backups/backup-table.tsx"),
    "backup destroy": Place("Backups > Delete backup", "backups/backup-table.tsx"),
    "backup take-over": Place("Backups > Take over store", "backups/backup-table.tsx"),
    "backup prune": "It is for stores without a schedule. A schedule prunes its store in each run.",
    "backup serve": LOCAL_FILES,
    "site add": Place("Replicas > Remote pools > Accept invitation", "replicas/remote-pools.tsx"),
    "site failover": Place("Replicas > Remote pools > Fail over", "vm/site-replica.tsx"),
    "site test-failover": Place("Replicas > Remote pools > Test failover", "vm/site-replica.tsx"),
    "site run-jobs, pool run": "It runs a service.",
    # Hosts
    "host list": Place("Hosts", "navigation/navigation.ts"),
    "host show": Place("Hosts > Overview", "host/panel.tsx"),
    "host console": Place("Hosts > Console", "host/panel.tsx"),
    "host enable": Place("Hosts > Enable", "host/panel.tsx"),
    "host disable": Place("Hosts > More > Disable", "host/panel.tsx"),
    "host evacuate": Place("Hosts > Evacuate", "host/plan.ts"),
    "host reboot": Place("Hosts > More > Reboot", "host/plan.ts"),
    "host shutdown": Place("Hosts > More > Shut down", "host/plan.ts"),
    "host remove, host forget": Place("Hosts > More > Remove", "host/panel.tsx"),
    "host recover": Place("Hosts > More > Restart libvirtd", "host/panel.tsx"),
    "host declare-dead": Place("Hosts > Declare dead", "host/panel.tsx"),
    "host accept-change": Place("Hosts > Accept change", "host/recovery.ts"),
    "host balance": Place("Hosts > Apply", "host/balance.tsx"),
    "pool token": Place("Hosts > Add host", "host/add-host.tsx"),
    "host add, host adopt, vm convert": ONE_TIME,
    "vmware plan, vmware copy, vmware test, vmware cutover, vmware rollback": ONE_TIME,
    "host revoke": ON_A_MACHINE,
    "pci list, pci list-groups": Place("Hosts > PCI", "host/panel.tsx"),
    "pci release": Place("Hosts > PCI > Release", "host/pci.tsx"),
    "pci reclaim": Place("Hosts > PCI > Reclaim", "host/pci.tsx"),
    "pci set": Place("Hosts > PCI > Device group", "host/pci.tsx"),
    "pci create-group": Place("Hosts > PCI > Add group", "host/pci.tsx"),
    "pci destroy-group": Place("Hosts > PCI > Delete group", "host/pci.tsx"),
    # Monitoring
    "alert list": Place("Alerts", "alerts/alerts-view.tsx"),
    "alert dismiss": Place("Alerts > Dismiss", "alerts/alerts-view.tsx"),
    "alert silence": Place("Hosts > More > Silence alerts", "alerts/silence.ts"),
    "task list": Place("Tasks > Recent tasks", "tasks/tasks-view.tsx"),
    "task queue": Place("Tasks > Job queue", "tasks/tasks-view.tsx"),
    "task cancel": Place("Tasks > Cancel", "tasks/tasks-view.tsx"),
    "log export, log savepoint, log keys, log verify, pool backup": LOCAL_FILES,
    "log restore": RECOVERY,
    "consumer list, consumer create, consumer revoke": ONE_TIME,
    # Users
    "user list, token list": Place("Users", "users/users.tsx"),
    "user create, user add-group, token create": Place(
        "Users > Add user, group or token", "users/users.tsx"
    ),
    "user set": Place("Users > Role", "users/users.tsx"),
    "user destroy, token revoke": Place("Users > Remove", "users/users.tsx"),
    "user passwd": Place("Users > Change password", "users/users.tsx"),
    "totp enrol": Place("Users > Code from the app", "users/enrolment.tsx"),
    "totp disable": Place("Users > Disable", "users/enrolment.tsx"),
    "totp reset": Place("Users > Reset second factor of", "users/users.tsx"),
    "totp require, totp status": Place("Users > Require", "users/users.tsx"),
    "totp exempt": Place("Users > Service account", "users/users.tsx"),
    "directory enable, directory show": Place("Users > Configure directory", "users/directory.tsx"),
    "directory disable": Place("Users > Disable", "users/directory.tsx"),
    # The pool
    "pool show": Place("Pool > General", "pool/settings.tsx"),
    "pool set": Place("Pool > Edit settings", "pool/general-settings.tsx"),
    "pool proxy": Place("Pool > Edit HTTP proxy", "pool/http-proxy.tsx"),
    "pool patch": Place("Pool > Software > Patch machines", "pool/patching.tsx"),
    "pool update": Place("Pool > Software > Update all machines", "pool/software.tsx"),
    "pool init, pool join, pool find, pool rejoin, pool storage, pool recovery-key": ON_A_MACHINE,
    "pool restore, pool recover, pool confirm-time": RECOVERY,
    "pool restore-report": Place("Alerts > Restore report", "alerts/restore-report.tsx"),
    "master list": Place("Pool > Masters", "pool/settings.tsx"),
    "master step-down": "Another master takes over automatically when the leader's machine stops.",
    "ha status, ha plan": Place("Pool > Tolerated now", "pool/high-availability.tsx"),
    "ha enable": Place("Pool > High availability > Enable", "pool/high-availability.tsx"),
    "ha disable": Place("Pool > High availability > Disable", "pool/high-availability.tsx"),
    "ha pause": Place("Pool > High availability > Pause", "pool/high-availability.tsx"),
    "ha resume": Place("Pool > High availability > Resume HA", "pool/high-availability.tsx"),
    "ha daily-forecast": Place(
        "Hosts > Preview failover > Predicted downtime", "host/forecast.tsx"
    ),
    "ha forecast": "It runs simulations on the administrator's computer. The pool runs one daily.",
    "ha report": Place("Dashboard > Last failover", "alerts/last-failover.tsx"),
}

# The options of `vm set`, and the keys of a VM's `other_config` that it accepts.
VM_SETTINGS: Final[dict[str, Place | str]] = {
    "--memory": Place("Edit > Memory (GiB)", "vm/forms.tsx"),
    "--vcpus": Place("Edit > CPUs", "vm/forms.tsx"),
    "--cancel-pending": Place("Overview > Withdraw", "vm/overview.tsx"),
    "--force": Place("Edit > Save > Change anyway", "api/changes.ts"),
    "--autostart": Place("Edit > Start automatically after a host power failure", "vm/forms.tsx"),
    "--deletion-protection": Place(
        "Edit > Deletion protection (the VM and its disks cannot be deleted)", "vm/forms.tsx"
    ),
    "--quiesce": Place("Edit > Quiesce file systems", "vm/options.tsx"),
    "--prefer, preferred-hosts": Place("Edit > Further preferences", "vm/options.tsx"),
    "--only-on, allowed-hosts": Place("Edit > Allowed hosts", "vm/options.tsx"),
    "balance": Place("Edit > Load balancing", "vm/options.tsx"),
    "filesystem-full-percent": Place("Edit > File system alert (%)", "vm/options.tsx"),
    "rto-s": Place("Edit > Recovery time objective (seconds)", "vm/options.tsx"),
    "backup-expect": Place("Edit > Boot test pattern", "vm/options.tsx"),
    "shared-addresses": Place("Edit > Shared IP addresses", "vm/options.tsx"),
    "login-user": Place("Edit > User for SSH logins", "vm/options.tsx"),
    "static-address": Place("Edit > Address to show", "vm/options.tsx"),
    "maintenance-window": Place("More > Silence alerts", "alerts/silence.ts"),
    "pci, pci-groups": Place("Devices > Add PCI device", "vm/pci.tsx"),
    "start-at": Place("Schedule > Start at", "vm/schedule.tsx"),
    "stop-at": Place("Schedule > Shut down at", "vm/schedule.tsx"),
    "--needs, needs": Place("Schedule > Depends on", "vm/schedule.tsx"),
    "ready-port": Place("Schedule > Readiness port", "vm/schedule.tsx"),
    "ready-address": Place("Schedule > Readiness address", "vm/schedule.tsx"),
    "ready-wait-s": Place("Schedule > Readiness timeout (seconds)", "vm/schedule.tsx"),
}

DESTRUCTIVE_METHOD: Final = re.compile(
    r"(?:call|runTask|AndReport)\((?:\s*(?:\"[^\"]*\"|`[^`]*`|title),)?\s*"
    r"\"(\w+\.(?:destroy|forget|uninstall|delete|unpin|revert|eject|unplug|fence|declare_dead)\w*)\""
)
# Each key is a file with its calls that destroy something. Each value is a part of the text of the
# confirmation in that file.
CONFIRMATIONS: Final = {
    "alerts/alerts-view.tsx message.destroy_many": "alerts are deleted",
    "backups/backup-table.tsx VM_backup.delete VM_backup.unpin": "can no longer be restored",
    "host/pci.tsx PCI_group.destroy": "Its devices stay released",
    "host/plan.ts host.declare_dead": "corrupt their disks",
    "host/recovery.ts host.fence": 'confirmLabel: "Fence"',
    "host/removal.tsx host.destroy pool.eject pool.eject_machine": "with further losses",
    "network/networks.tsx network.uninstall": "no VM is affected",
    "storage/disk-table.tsx VDI.destroy": "All data on these disks will be lost",
    "network/security-groups.tsx security_group.destroy": "No VM or network has this group",
    "storage/disk.tsx VDI.destroy": "All data on the disk will be lost",
    "storage/panel.tsx SR.uninstall": "<DisconnectWarning losses",
    "users/users.tsx subject.destroy": "Its sessions are terminated",
    "vm-list/groups.tsx VM_group.destroy": "the placement rule no longer applies",
    "vm-list/snapshot-schedules.tsx VMSS.destroy": "Existing snapshots are kept",
    "vm/bulk-actions.tsx VM.destroy": "VMs to delete",
    "vm/deletion.tsx VM.uninstall": "This cannot be undone",
    "vm/devices.tsx VBD.uninstall VIF.uninstall": "loses the disk",
    "vm/panel.tsx VM.destroy": "This cannot be undone",
    "vm/snapshots.tsx VM.revert": "All changes since the snapshot will be lost",
    "vm/tpm.tsx VTPM.destroy": "The keys in the TPM are deleted",
}
WITHOUT_CONFIRMATION: Final = {
    "alerts/alert-rows.tsx message.destroy_many": "It dismisses one alert, which the user has read.",
    "vm/drive.tsx VBD.eject": "The ISO is kept.",
}


def keys_of(table: dict[str, Place | str]) -> set[str]:
    return {name for names in table for name in names.split(", ")}


@cache
def sources() -> dict[str, str]:
    """Return the web UI's code without its comments, by file."""
    comment = re.compile(r"/\*\*.*?\*/|(?<!\S)// [^\n]*", re.DOTALL)
    paths = sorted(SOURCES.rglob("*.ts*"))
    return {str(x.relative_to(SOURCES)): comment.sub("", x.read_text()) for x in paths}


def has_label(code: str, label: str) -> bool:
    """Return whether a string or an element has this text. An ellipsis or a value may follow it."""
    return bool(
        re.search(rf"([\"`>]|^ +){re.escape(label)}…?([\"`<]|$| \$?\{{)", code, re.MULTILINE)
    )


@cache
def cli_commands() -> dict[str, Any]:
    root: Any = typer.main.get_command(cli.app_for([]))
    return dict(commands_of(root))


def test_each_cli_command_has_a_place_or_a_reason() -> None:
    assert keys_of(COMMANDS) == {*cli_commands()}


def test_each_vm_setting_has_a_place_or_a_reason() -> None:
    options = {x.opts[0] for x in cli_commands()["vm set"].params if x.opts[0].startswith("--")}
    keys = {setting.key for setting in settings_of("VM")}
    assert keys_of(VM_SETTINGS) == (options - {"--json"}) | keys


def test_each_destructive_call_has_a_confirmation_or_a_reason() -> None:
    found = {file: {*DESTRUCTIVE_METHOD.findall(code)} for file, code in sources().items()}
    calls = {" ".join([file, *sorted(methods)]) for file, methods in found.items() if methods}
    assert {*CONFIRMATIONS, *WITHOUT_CONFIRMATION} == calls
    assert [
        key for key, text in CONFIRMATIONS.items() if text not in sources()[key.split()[0]]
    ] == []


@pytest.mark.parametrize("table", [COMMANDS, VM_SETTINGS], ids=["commands", "settings"])
def test_each_place_exists(table: dict[str, Place | str]) -> None:
    everything, missing = "\n".join(sources().values()), []
    for place in (x for x in table.values() if isinstance(x, Place)):
        *path, last = place.labels.split(" > ")
        missing += [(place, label) for label in path if not has_label(everything, label)]
        missing += [] if has_label(sources().get(place.file, ""), last) else [(place, last)]
    assert missing == []
