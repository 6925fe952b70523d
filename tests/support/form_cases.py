"""How to open and fill in each form of the web UI.

In all texts, {vm}, {host}, {directory}, {password} and similar fields stand for the values that
tests/e2e/test_web_ui_whole_forms.py has set up.
"""

import base64
import json
from dataclasses import dataclass, field
from typing import Final

TOO_LONG: Final = "x" * 5_000
MISSING: Final = "OpaqueRef:0e6f3a52-6c1f-4a53-8f0e-6f5a5d1d9f10"
_NAMELESS_INVITATION: Final = json.dumps({"name": "no name!", "account": {"user": "token"}})


@dataclass(frozen=True)
class Case:
    """One kind of form.

    Attributes:
        route: the fragment of the page's URL.
        clicks: the beginnings of the names of the buttons that open the form.
        invalid: a field's name or CSS selector, and a value that only the pool refuses.
        valid: other edits, and the correction of that field. Without a correction, the form needs
            something that the test's pool lacks, and only the invalid value is submitted.
        confirmations: the buttons of the dialogs that follow a valid submission.
        after: the kind of form that is submitted to reach this one.
    """

    route: str
    clicks: tuple[str, ...]
    invalid: tuple[str, str]
    valid: dict[str, str] = field(default_factory=dict)
    confirmations: tuple[str, ...] = ()
    after: str = ""


_VM, _DEVICES, _PCI = "vm={vm}", "vm={vm}&tab=devices", "host={host}&tab=pci"
_POOL, _USERS, _REMOTE = "view=pool", "view=users", "view=replicas"
CASES: Final = {
    "vm-settings": Case(_VM, ("Edit",), ("cpus", "2000"), {"description": "edited", "cpus": "2"}),
    "vm-schedule": Case(
        _VM, ("Schedule",), ("vmss", MISSING), {"stop-at": "19:00", "vmss": "OpaqueRef:NULL"}
    ),
    "new-tag": Case(_VM, (), ("tag", "x" * 300_000), {"tag": "new"}),
    "add-disk": Case(_DEVICES, ("Add disk",), ("sr", MISSING), {"size": "0.1", "sr": "{sr}"}),
    "add-interface": Case(_DEVICES, ("Add interface",), ("mac", "nonsense"), {"mac": ""}),
    "interface": Case(
        _DEVICES,
        ("Edit interface 0",),
        ("mac", "nonsense"),
        {"network": "{internal}", "mac": "02:00:00:00:00:42"},
    ),
    "limits": Case(_DEVICES, ("Limits",), ("kbps", "-1"), {"kbps": "5"}),
    "host-replication": Case(_VM, ("Replicate to host",), ("every", "-5")),
    "site-replication": Case(_VM, ("Replicate to pool",), ("last", "-5")),
    "vm-pci": Case(_DEVICES, ("Add PCI device",), ("device", "address nonsense")),
    "choose-host": Case("vm={idle}", ("More", "Start on host"), ("", ""), {"": ""}),
    "new-vm": Case("view=vms", ("New VM",), ("cpus", "2000"), {"name": "made", "cpus": "1"}),
    "add-group": Case("view=vms&section=groups", ("Add group",), ("name", TOO_LONG), {"name": "g"}),
    "snapshot-schedule": Case(
        "view=vms&section=schedules",
        ("Add schedule",),
        ("time_zone", "Nowhere/Town"),
        {"name": "nightly", "time_zone": "Europe/Rome"},
    ),
    "pci-group": Case(_PCI, ("Group…",), ("group", MISSING), {"group": "{pci_group}"}),
    "add-pci-group": Case(_PCI, ("Add group",), ("name", TOO_LONG), {"name": "cards"}),
    "add-network": Case(
        "view=networks", ("Add network",), ("tag", "5000"), {"name": "office", "tag": "5"}
    ),
    "add-security-group": Case(
        "view=networks",
        ("Add security group",),
        ("rules", "in tcp 99999"),
        {"name": "db", "rules": "in tcp 5432"},
    ),
    "security-group": Case(
        "view=networks",
        ("Edit security group web",),
        ("rules", "in tcp 99999"),
        {"description": "edited", "rules": "in tcp 80"},
    ),
    "default-groups": Case(
        "view=networks",
        ("Default security groups of internal",),
        ("security-group", "unknown"),
        {"security-group": "web"},
    ),
    "dialog": Case(
        "view=networks", ("Rename network internal",), ("input", TOO_LONG), {"input": "inside"}
    ),
    "add-storage": Case(
        "view=storage",
        ("Add storage",),
        ("location", "relative"),
        {"name": "more", "location": "{directory}/more"},
    ),
    "import": Case("view=storage", ("Import files",), ("address", "nonsense")),
    "backup-schedule": Case(
        "view=backups",
        ("Add schedule",),
        ("keep_daily", "-1"),
        {"target": "{directory}/backups", "keep_daily": "3"},
    ),
    "invite-pool": Case(
        _REMOTE,
        ("Invite pool",),
        ("hours", "-1"),
        {"other": "paris", "own": "rome", "hours": "7"},
        confirmations=("Done",),
    ),
    "accept-invitation": Case(
        _REMOTE,
        ("Accept invitation",),
        ("text", base64.b64encode(_NAMELESS_INVITATION.encode()).decode()),
    ),
    "validation": Case("view=validation", ("Start validation",), ("", "")),
    "pool-settings": Case(
        _POOL,
        ("Edit settings",),
        ("parallel-copies", "many"),
        {"return-after-s": "77", "parallel-copies": "3"},
    ),
    "notifications": Case(
        _POOL,
        ("Edit notifications",),
        ("webhook-url", "nonsense"),
        {"mail-user": "alerts", "mail-password": "secret", "webhook-url": ""},
    ),
    "http-proxy": Case(_POOL, ("Edit HTTP proxy",), ("url", "nonsense"), {"user": "me"}),
    "time-zone": Case(
        _POOL, ("Edit time zone",), ("time_zone", "Nowhere/Town"), {"time_zone": "Europe/Rome"}
    ),
    "ha": Case(_POOL, ("Enable…",), ("select", "-1"), {"timeout": "30", "select": "0"}),
    "update": Case(_POOL, ("Update all machines",), ("packages", "not a package")),
    "patch": Case(_POOL, ("Patch machines",), ("guests", "nonsense")),
    "add-user": Case(
        _USERS,
        ("Add user",),
        ("role", MISSING),
        {"name": "bob", "password": "{password}", "role": "{role}"},
    ),
    "scope": Case(
        _USERS,
        ("Edit scope of anna",),
        ("scope-name", "\t"),
        {"scope-kind": "folder", "scope-name": "/shop"},
    ),
    "directory": Case(_USERS, ("Configure directory",), ("url", "nonsense"), {"base": "dc=org"}),
    "change-password": Case(_USERS, ("Change password",), ("next", "short"), {"old": "{password}"}),
    "begin-totp": Case(_USERS, ("Two-factor",), ("password", "wrong"), {"password": "{password}"}),
    "confirm-totp": Case(_USERS, ("Two-factor",), ("confirmation", "x"), after="begin-totp"),
}
# These forms send no change to the pool.
WITHOUT_CHANGES: Final = {"file-filter", "login", "paste", "recovery-codes"}
