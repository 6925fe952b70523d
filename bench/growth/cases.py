"""The command lines of the benchmark, and the commands that it cannot run.

The cases run in this order in one realistic pool, so a case may use what an earlier one has created.
`tests/test_bench_coverage.py` fails if a command is in neither table.
"""

from enum import StrEnum
from typing import Final, NamedTuple


class Scope(StrEnum):
    """The extent of the output or change of a case, which limits the growth of its cost."""

    ONE = "one object"
    POOL = "the pool"


class Case(NamedTuple):
    """The arguments of `vmpool`. {NAME} is a value from `placeholders`. `code` is the exit code."""

    line: str
    scope: Scope = Scope.ONE
    code: int = 0


def _one(lines: str) -> list[Case]:
    return [Case(line.strip()) for line in lines.strip().splitlines()]


def _pool(lines: str) -> list[Case]:
    return [case._replace(scope=Scope.POOL) for case in _one(lines)]


# One VM in ten has the tag "tenth".
CASES: Final = (
    *_pool("""
        status
        inventory --list
        top --once
        vm list
        vm list --snapshots
        vm list --tag tenth
        vm restore-points
        vdi list
        sr list
        sr usage
        host list
        host balance
        network list
        group list
        pci list
        backup list
        backup schedule
        schedule list
        alert list
        ha status
        ha plan
        ha daily-forecast
        pool show
        pool restore-report
        xe vm-list
        xe vdi-list params=uuid --minimal
        xe vbd-list
    """),
    *_one("""
        completion bash
        events --vm vm00010
        audit --vm vm00010
        why vm00010
        vm show vm00010
        vm console vm00010 --log
        xe vm-list name-label=vm00010
        xe vm-param-get uuid={vm} param-name=power-state
        xe vm-param-list uuid={vm}
        xe vm-param-set uuid={vm} name-description=changed
        xe snapshot-list snapshot-of={vm}
        xe vbd-list vm-uuid={vm}
        xe vm-disk-list vm=vm00010
        vm set vm00010 --no-quiesce
        vm add-tag vm00010 web
        vm remove-tag vm00010 web
        vm protect vm00010 --order 1
        vm pause vm00010
        vm unpause vm00010
        vm suspend vm00010
        vm resume vm00010
        vm reboot vm00010
        vm reset vm00010 --yes
        vm migrate vm00010 --to {other_host}
        vm snapshot vm00010 marked
        vm clone vm00010 cloned
        vm stop vm00010
        vm revert vm00010 marked --yes
        vm copy vm00010 copied
        vm start vm00010
        vm poweroff vm00010 --yes
        vm poweron vm00010
        vm create new --memory 256MiB --disk 1GiB --sr sr0 --network vlan0
        vm rename new spare
        vm memory spare 512MiB
        vm vcpus spare 2
        vm upgrade-hardware spare --yes
        vm add-disk spare 1GiB --name extra --sr sr0
        vm exclude-disk spare extra
        vm include-disk spare extra
        vm limit-disk spare extra --iops 1000
        vm detach-disk spare extra --yes
        vdi resize extra 2GiB
        vdi migrate extra --sr sr1
        vdi destroy extra --yes
        vm destroy-disk copied 1 --yes
        vm add-nic spare vlan1
        vm limit-nic spare 1 --bandwidth 100Mbit
        vm disconnect-nic spare 1
        vm connect-nic spare 1
        vm remove-nic spare 1
        group create apart
        group add-vm apart spare
        group show apart
        group remove-vm spare
        group destroy apart
        schedule create nightly --time 03:00
        schedule set nightly --keep 9 --yes
        schedule add-vm nightly spare
        schedule run nightly
        schedule remove-vm spare
        schedule destroy nightly
        vm destroy copied --disks --yes
        vm destroy cloned --yes
        image list
        sr default sr0
        sr plug sr0
        network create inner
        network set inner
        security-group create ports
        security-group add-rule ports in icmp
        security-group remove-rule ports in icmp
        security-group add-vm ports spare
        security-group remove-vm ports spare
        security-group set-default inner ports
        network destroy inner
        pci create-group cards
        pci list-groups
        pci destroy-group cards
        host show host1
        host disable host3 --allow-overcommit
        host enable host3
        host evacuate host3 --check --allow-overcommit
        alert silence vm00010 --for 1h
        task list
        task queue
        master list
        user create anna --role read-only --external
        user add-group staff --role read-only
        user set anna --role vm-admin
        user list
        user destroy anna
        token create robot --role read-only
        token list
        token revoke robot
        totp status
        directory show
        pool set
        pool proxy
        ha pause --for 1m
        ha resume
    """),
    *_pool("""
        security-group list
        security-group show ports
        security-group destroy ports
        sr scan sr0
        vm snapshot --tag tenth bulk
        vm stop --tag tenth
        vm start --tag tenth
        vm poweroff --tag tenth --yes
        vm destroy --tag tenth --disks --yes
        ha disable
        ha enable --tolerate 1
    """),
)

# Each key lists commands, separated by commas.
NOT_RUN: Final = {
    "seed-demo, up, sim, lab up, lab down, lab status, provider install": (
        "It does not use an existing pool."
    ),
    "doctor, support-bundle, network bridge, consumer list, consumer create, consumer revoke, "
    "host remove, host revoke, host accept-change, pool init, pool token, pool join, pool find, "
    "pool rejoin, pool run, pool storage, pool update, pool patch, pool backup, "
    "pool recovery-key, "
    "pool restore, pool recover, log restore, log export, log savepoint, log keys, log verify, "
    "ha report": (
        "It needs an installed machine. bench.long_log measures the commands that read the log."
    ),
    "backup run, backup restore, backup serve, backup files, backup verify, backup scrub, "
    "backup pin, backup unpin, backup prune, backup destroy, backup take-over, validate, "
    "ha forecast": ("It needs a job worker or a store, which the realistic pool lacks."),
    "vm install, vm import, vm export, vm convert, vdi import, vdi export, image download, "
    "vm replicate, vm failover": "It transfers disk data, which simulated disks do not have.",
    "site failover, site test-failover, site run-jobs, site add, vmware plan, vmware copy, "
    "vmware test, vmware cutover, vmware rollback, directory enable, directory disable, "
    "master step-down": "It needs another pool, master or server.",
    "vm add-pci, vm remove-pci, vm remove-usb, vm eject-cd, pci release, pci reclaim, pci set, "
    "sr paths, sr create, sr set-password, sr relocate, sr forget, network plug, host console, "
    "host adopt, host add, host reboot, host shutdown": (
        "It needs devices, storage or machines that the realistic pool lacks."
    ),
    "vm reset-power-state, vm accept-disk-loss, vm update-certificates, vdi choose, "
    "sr accept-rollback, host forget, host recover, host declare-dead, pool confirm-time, "
    "schedule move-all, task cancel, alert dismiss": "It needs a fault or an outdated setting.",
    "user passwd, totp enrol, totp disable, totp reset, totp require, totp exempt": (
        "It changes how a user logs in, and reads no VM."
    ),
}
