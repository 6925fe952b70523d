"""Describes a call by its method alone: while it waits, if it is refused, or without an operation.

Most methods are named VERB_OBJECT, so their phrase is derived from the name. The tables have the
others. A template has the form of those in headlines.py.
"""

from typing import Final

from shared.xenapi.wording import describe_setting

# The infinitive and the past tense, for VM operations, storage methods and kinds of storage task.
VERBS: Final = {
    "start": ("start", "started"),
    "start_on": ("start", "started"),
    "clean_shutdown": ("shut down", "shut down"),
    "shutdown": ("shut down", "shut down"),
    "hard_shutdown": ("power off", "powered off"),
    "clean_reboot": ("reboot", "rebooted"),
    "hard_reboot": ("reset", "reset"),
    "pause": ("pause", "paused"),
    "unpause": ("unpause", "unpaused"),
    "suspend": ("suspend", "suspended"),
    "resume": ("resume", "resumed"),
    "resume_on": ("resume", "resumed"),
    "pool_migrate": ("migrate", "migrated"),
    "migrate_send": ("migrate", "migrated"),
    "snapshot": ("take a snapshot of", "took a snapshot of"),
    "checkpoint": ("take a checkpoint of", "took a checkpoint of"),
    "clone": ("clone", "cloned"),
    "copy": ("copy", "copied"),
    "restore": ("restore", "restored"),
    "revert": ("revert", "reverted"),
    "provision": ("create the disks of", "created the disks of"),
    "create": ("create", "created"),
    "introduce": ("introduce", "introduced"),
    "destroy": ("delete", "deleted"),
    "forget": ("remove", "removed"),
    "resize": ("resize", "resized"),
    "move": ("move", "moved"),
    "merge": ("merge", "merged"),
    "merge_at_rest": ("merge", "merged"),
    "export": ("export", "exported"),
    "import": ("import data into", "imported data into"),
    "attach": ("attach", "attached"),
    "detach": ("detach", "detached"),
    "scan": ("rescan", "rescanned"),
    "plug": ("connect", "connected"),
    "unplug": ("disconnect", "disconnected"),
    "limit": ("apply the rate limits of", "applied the rate limits of"),
    "insert": ("insert a medium into", "inserted a medium into"),
    "eject": ("eject the medium from", "ejected the medium from"),
}
# These methods do the same as an operation of VERBS, under another name.
_SAME_AS: Final = {
    **dict.fromkeys(("clone_live", "clone_replica", "clone_for_conversion"), "clone"),
    **dict.fromkeys(("create_working_snapshot", "snapshot_with_quiesce"), "snapshot"),
    **dict.fromkeys(("create_for_job", "create_for_restore", "install"), "create"),
    **dict.fromkeys(("create_with_VLAN", "create_with_bond", "create_user"), "create"),
    **dict.fromkeys(("uninstall", "destroy_many"), "destroy"),
    "complete_restore": "restore",
    "resize_online": "resize",
    "update": "scan",
    "unplug_force": "unplug",
    "apply_balance_recommendation": "pool_migrate",
}
# The first words of the other methods. Their past tense ends in "ed", unless it is given.
_FIRST_WORDS: Final = """
    abandon accept add apply begin/began call cancel/cancelled choose/chose claim complete compute
    configure confirm convert copy/copied create declare designate disable download enable end
    evacuate exchange fence import list maximise pause plan/planned prepare preview probe promote
    query/queried read/read recover release remove replicate report request reset/reset resolve
    restart retain retrieve send/sent stage stop/stopped update
"""
_PAST: Final = {
    verb: past or f"{verb.removesuffix('e')}ed"
    for verb, _, past in (word.partition("/") for word in _FIRST_WORDS.split())
}
_CHECKING_WORDS: Final = ("assert", "ha", "has", "is")
_NOUNS: Final = {
    "VDI": "disk",
    "VBD": "drive",
    "VIF": "network interface",
    "PIF": "host interface",
    "PBD": "storage connection",
    "VMSS": "snapshot schedule",
    "VM_backup": "backup",
    "VTPM": "TPM",
    "VUSB": "USB device",
    "PUSB": "USB device",
    "PCI": "PCI device",
    "crashdump": "crash dump",
    "message": "alert",
    "subject": "user",
}
# The names of these objects say what they are, or need no explanation.
_WITHOUT_NOUN: Final = ("VM", "host", "VIF", "VBD", "VM_backup")
_TEMPLATES: Final = {
    "VM.fail_over": "fail over|failed over|{VM}",
    "VM.switch_over": "switch over|switched over|{VM}",
    "VM.power_state_reset": "reset|reset|the power state of {VM}",
    "VM.download_image": "download|downloaded|a cloud image",
    "VDI.data_destroy": "delete|deleted|the data of the disk {VDI}",
    "VMSS.snapshot_now": "run|ran|the snapshot schedule {VMSS}",
    "VM_backup.run": "back up|backed up|VMs",
    "VM_backup.restore": "restore|restored|{VM} from a backup",
    "VM_backup.restore_in_place": "stage|staged|a restore in place of {VM}",
    "VM_backup.verify": "boot-test|boot-tested|a backup of {VM}",
    "VM_backup.read_files": "read|read|files in a backup of {VM}",
    "VM_backup.pin": "pin|pinned|a backup of {VM}",
    "VM_backup.unpin": "unpin|unpinned|a backup of {VM}",
    "VM_backup.delete": "delete|deleted|a backup of {VM}",
    "VM_backup.scrub": "scrub|scrubbed|backups",
    "VM_backup.scan": "scan|scanned|a schedule's backup store",
    "VM_backup.check_target": "check|checked|a backup target",
    "VM_backup.back_up_pool": "back up|backed up|the pool's state",
    "VM_backup.take_over": "take over|took over|the backups in a schedule's store",
    "host.declare_dead": "declare|declared|{host} dead",
    "host.power_on": "power on|powered on|{host}",
    "host.syslog_reconfigure": "configure|configured|the syslog of {host}",
    "network.create_private": "create|created|a private network",
    "pool.apply_changes": "change|changed|settings",
    "pool.check_packages": "check|checked|machines for package updates",
    "pool.eject": "remove|removed|{host} from the pool",
    "pool.eject_machine": "remove|removed|a machine from the pool",
    "pool.emergency_transition_to_master": "change|changed|the leader",
    "pool.patch": "patch|patched|machines",
    "pool.shutdown_machines": "shut down|shut down|the pool's machines",
    "pool.validate": "validate|validated|the pool",
    "http/put_import": "import|imported|VMs",
    "http/put_import_raw_vdi": "import|imported|a disk",
}


def indefinite(object_class: str) -> str:
    """Return the words for an unknown object of a class, such as "a disk"."""
    noun = _noun(object_class)
    return f"{'an' if noun.startswith(('a', 'SR')) else 'a'} {noun}"


def _noun(object_class: str) -> str:
    return _NOUNS.get(object_class, object_class.replace("_", " "))


def template_of(method: str, *, has_object: bool) -> str:
    """Return the template for a call, or "" if the method has none.

    Args:
        has_object: the call names an existing object of the method's class.
    """
    if method in _TEMPLATES:
        return _TEMPLATES[method]
    object_class, _, name = method.partition(".")
    name = _SAME_AS.get(name, name)
    subject = f"{{{object_class}}}"
    if object_class == "pool":
        subject = "the pool"
    elif name == "create" or not has_object:
        subject = indefinite(object_class)
    elif object_class not in _WITHOUT_NOUN:
        subject = f"the {_noun(object_class)} {subject}"
    if name in VERBS:
        return "|".join((*VERBS[name], subject))
    first, _, rest = name.partition("_")
    words = rest.replace("_", " ")
    if first in {"get", "set"}:
        verbs = "read|read" if first == "get" else "change|changed"
        return f"{verbs}|{describe_setting(rest)} of {subject}"
    if first in _CHECKING_WORDS:
        return f"check|checked|{subject} ({words})"
    rest = f"{words} for {subject}" if words else subject
    return f"{first}|{_PAST[first]}|{rest}" if first in _PAST else ""
