"""Commands that the last release lacks or that now use new calls, for a pool of used_pool.py.

A feature is a script of commands, each of which needs the previous ones. `{}` makes a name unique.
The host n1 is the last one to be updated.
"""

import re
from typing import Final

from tests.e2e.lab.used_pool import UsedPool

SMALL: Final = "--disk 16MiB --memory 64MiB"
FEATURES: Final = (
    "status",
    "vm list --orphaned",
    "vm show desk",
    "image list",
    "inventory",
    "task list --all",
    "host list",
    "pool proxy",
    "pool restore-report",
    "audit --search desk",
    "audit --routine",
    "vm set web --deletion-protection",
    "vm export desk /srv/desk{}.xva",
    "vm import /srv/disk.raw --name imported{}",
    f"vm create windows{{}} {SMALL} --network none --os windows --on n1",
    "vm create cloud{} --image base --memory 64MiB --network backend"
    " --ip 198.51.100.7/24 --ip 2001:db8::7/64; vm destroy cloud{} --disks --yes",
    "vm migrate desk --to n1; vm migrate desk --to n3",
    f"vm create one{{}} {SMALL} --network none; vm create two{{}} {SMALL} --network none;"
    "vm start one{} --on n1; vm snapshot one{} two{} both{}; vm revert one{}/both{} --yes;"
    "vm destroy one{} two{} --disks --yes",
    f"vm create tpm{{}} {SMALL} --network none --tpm; vm start tpm{{}} --on n1;"
    "backup run --vm tpm{} --schedule nas;"
    "backup restore tpm{} --in-place --hard-shutdown --yes; vm start tpm{} --on n1",
    "backup run --vm db",
    "pool backup",
    "backup restore --all --from /srv/backups/nas --exclude db --destroyed skip",
    "backup schedule nas --days mon",
    "backup take-over --schedule nas --yes",
    "security-group create closed{}",
)
# These need every host that they involve. An old one would ignore them, so they must be refused.
NEED_UPDATED_HOSTS: Final = (
    f"security-group create web{{}}; vm create filtered{{}} {SMALL} --network none;"
    "network create open{}; vm add-nic filtered{} open{};"
    "security-group add-vm web{} filtered{}; vm start filtered{} --on n1",
    f"network create private{{}} --private; vm create inside{{}} {SMALL} --network private{{}};"
    "vm start inside{} --on n1",
    "pool patch --check",
)
ADVICE: Final = re.compile(
    r"[Ff]inish the update|update it with `vmpool pool update`|needs? this version of vmpool"
)


def refusal_of(pool: UsedPool, feature: str, suffix: str) -> str:
    """Run a feature's commands up to the first that fails, and return it with its error, or "".

    The guests that the commands have started are powered off.
    """
    try:
        for command in feature.replace("{}", suffix).split(";"):
            done = pool.admin.run(*command.split())
            assert "Traceback" not in done.stderr, done.stderr
            if done.returncode:
                return " ".join(f"{command}: {done.stderr}".split())
        return ""
    finally:
        for ref, vm in pool.call("VM.get_all_records").items():
            if vm["name_label"].endswith(suffix) and vm["power_state"] == "Running":
                pool.call("VM.hard_shutdown", ref)


def assert_works_or_advises_update(pool: UsedPool, feature: str, suffix: str) -> None:
    """Try a feature in a pool whose host n1 has the last release."""
    refusal = refusal_of(pool, feature, suffix)
    if refusal or feature in NEED_UPDATED_HOSTS:
        assert ADVICE.search(refusal), refusal or "it was accepted"
