"""Every key of `other_config` that the product reads is classified by who may write it (I36).

Before you read a new key, decide which group it belongs to. State that the pool or a job writes
and later acts on belongs in a typed field instead (docs/design/backups.md#the-engine).
"""

from typing import Final

from pool_master.core.api.classes import method_table
from pool_master.core.rules.access.protected_settings import KEY_ROLES
from shared.settings.definitions import SETTINGS
from shared.xenapi.enums import SCOPED_ROLES
from tests.support.other_config_keys import keys_in, keys_read

# Any user who has the object can write these keys. Each value says why that is harmless.
USER_KEYS: Final = {
    "auto_poweron": "starts only this VM, which its user may do",
    "start-at": "starts only this VM, which its user may do",
    "stop-at": "stops only this VM, which its user may do",
    "ready-port": "affects only VMs that a pool-operator has made depend on this one",
    "ready-wait-s": "affects only VMs that a pool-operator has made depend on this one",
    "login-user": "is only shown, and clients quote it in the ssh command",
    "static-address": "reserves only addresses that the guest could use in its network anyway",
    "nic-names": "is validated, and only written into this VM's guest",
    "ovf-environment": "only makes a read-only disk appear as a CD to this VM's guest",
    "vmware-source": "never selects a VM to write to; at most, it makes an import refuse",
    "rto-s": "affects only the failover forecast, whose alerts are limited to one a day",
    "backup-expect": "decides only this VM's boot check, and is matched in linear time",
    "maintenance-window": "on a VM, silences only the alerts about that VM",
    "filesystem-full-percent": "on a VM, affects only the rate-limited alerts about that VM",
    "shared-addresses": "on a VM, suppresses only the alerts about that VM",
    "mac_seed": "generates MAC addresses, which the user may also choose",
    "disks": "is read by VM.provision, with the caller's rights",
    "postinstall": "names a program that root has installed for this purpose",
    "owner": "never selects an ISO or a disk that another VM has",
    "cloud-init": "selects only a new clone's own copy of a disk, which the caller may delete",
    "seed-check": "guards only against addresses that the guest could use in its network anyway",
    "destroy_at_end": "has the effect of task.destroy, which the task's owner may call",
    "restore-request": "decides only whether a staged restore of this VM is transferred again",
    "restored-disk": "only offers this disk for a confirmed restore, whose snapshot keeps it",
    "vmpool.scrubbing": "on a scrub's own task, only postpones the prune of one VM",
    "uploads": "only lets the task's owner create a disk, with that user's rights",
    "uploads_complete": "only continues an installation that the writer may also cancel",
}
# A change of these keys can move an object into a scope; rules/access/scopes.py checks that (I32).
SCOPE_KEYS: Final = ("folder", "scope")
# These keys are read only on classes that no role with a scope can write.
OPERATOR_KEYS: Final = {
    "subject-is-group": ("subject",),
    "assume_network_is_shared": ("network",),
    **{x.key: x.classes for x in SETTINGS if {"VM", "VDI", "VBD", "VIF"}.isdisjoint(x.classes)},
}


def test_every_key_that_is_read_is_classified() -> None:
    read = keys_read()
    classified = {*USER_KEYS, *SCOPE_KEYS, *OPERATOR_KEYS, *KEY_ROLES}
    assert {k: at for k, at in read.items() if k not in classified} == {}
    assert classified - read.keys() == set(), "remove keys that are no longer read"


def test_no_role_with_a_scope_can_write_the_classes_of_operator_keys() -> None:
    for key, classes in OPERATOR_KEYS.items():
        for name in classes:
            _, message = method_table()[f"{name}.add_to_other_config"]
            assert message.role not in SCOPED_ROLES, f"{name}: {key}"
            assert key not in message.key_roles


def test_the_search_finds_each_way_to_read_a_key() -> None:
    source = """
def read(vm, record, client):
    config = vm.config.other_config
    held = client.call("VM.get_other_config", vm)
    yield api(client).VM.get_other_config(vm)["d"]
    return config.get("a"), "b" in held, record["other_config"][C], vm.other_config[f"{C}-{vm}"]
"""
    assert sorted(keys_in(source, {"C": "c"})) == ["a", "b", "c", "c", "d"]
