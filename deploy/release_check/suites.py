"""Divides the steps between the release check and the slow tests, so that no test is in both.

The release check must be repeated after each fix, so it has at most GATE_MINUTES_MAX. It has what
only real parts can show, and of that the files whose kind of fault has reached a release candidate:
installations, updates, the guides, restores, and fresh seeds.

See docs/development/tests.md#the-release-check.
"""

from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from deploy.release_check.steps import STEPS, Step, files_in

GATE_MINUTES_MAX: Final = 240
# The steps that belong to the release check entirely.
WHOLE_STEPS: Final = (
    *("audit", "programs-13", "installed-guests", "faults-lab"),
    *("sim-seeds", "sim-restores", "bare-12", "bare-13"),
)
# The release check's part of other steps: its minutes without the setup, and its files.
PARTS: Final = {
    "pools": (
        9,
        (
            *files_in("e2e", "pip_installation", "total_loss", "vmware_imports"),
            *files_in("e2e/clients", "real_clients"),
            *files_in("e2e/cluster", "crashes", "runbooks"),
        ),
    ),
    "lab-shared": (
        8,
        (
            *files_in("e2e/lab", "backups", "replicated_guests", "stale_replicas"),
            *files_in("e2e/lab", "infrastructure_as_code", "stolen_keys", "majority_lost"),
        ),
    ),
    "ceph-13": (2, files_in("e2e/lab", "ceph_fencing")),
    "installed-12": (
        26,
        (
            *files_in("e2e/lab", "first_installation", "package", "repository"),
            *files_in("e2e/lab", "update_from_release", "update_in_place", "service_restarts"),
        ),
    ),
    "installed-13": (
        32,
        (
            *files_in("e2e/lab", "first_installation", "deploy_guide", "first_night"),
            *files_in("e2e/lab", "recovery_guides", "total_loss_guide", "log_guides"),
            *files_in("e2e/lab", "pool_restore", "reinstalled_machines"),
            *files_in("e2e/lab", "replica_power_cuts", "network_partition", "xen_orchestra"),
        ),
    ),
    "servers-13": (
        15,
        files_in(
            "servers", "boot", "running_guest", "migration", "uefi", "fence_agent", "validate"
        ),
    ),
}


@dataclass(frozen=True)
class Suite:
    """Steps with one record of their results.

    Attributes:
        record: relative to the project's root.
        is_gate: the results count only for one product tree, without uncommitted changes.
    """

    steps: tuple[Step, ...]
    record: Path
    is_gate: bool


def _gate_part(step: Step) -> Step:
    minutes, files = PARTS.get(step.name, (step.minutes, step.paths))
    return replace(step, minutes=minutes, paths=files)


def _slow_part(step: Step) -> Step:
    minutes, files = PARTS.get(step.name, (0, ()))
    return replace(step, minutes=step.minutes - minutes, ignored=(*step.ignored, *files))


GATE: Final = Suite(
    tuple(_gate_part(x) for x in STEPS if x.name in {*WHOLE_STEPS, *PARTS}),
    Path("deploy/release_check/results.jsonl"),
    is_gate=True,
)
SLOW: Final = Suite(
    tuple(_slow_part(x) for x in STEPS if x.name not in WHOLE_STEPS),
    Path(".vmpool/release-check/slow.jsonl"),
    is_gate=False,
)
