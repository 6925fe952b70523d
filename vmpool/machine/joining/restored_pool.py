"""Makes a new machine the first master of a pool whose masters are all lost.

One master's pool backup suffices, because its plan has the pool's CA and passwords. The machine
gets keys of its own, so it may have any name and address. The keys of the former masters are
revoked, and the next machines that join become masters. Other hosts remain members.
"""

import tarfile
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from pool_master.shell.log.backup_format import FILES
from shared.process.documents import parse_toml
from shared.process.text_files import decode_text
from vmpool.machine.config.backup_files import FILE_BYTES_MAX, POOL_FILE_SETTINGS
from vmpool.machine.config.machine_files import ARBITER, ETC, MASTER, NEW_PLAN
from vmpool.machine.config.plan import (
    DeployError,
    Machine,
    Plan,
    parse_plan,
    with_revocations,
    without_installation,
)
from vmpool.machine.joining.plan_store import LOCK, PLAN, TOKENS

# Files and settings that apply only to the master that was backed up.
_OWN_FILES: Final = frozenset({PLAN, LOCK, TOKENS, ARBITER, ETC / "keys.new.json"})
_OWN_SETTINGS: Final = frozenset(
    {"name", "address", "listen", "data_dir", "static_dir"}
    | {"nats_urls", "nats_replicas", "has_history"}
)


@dataclass(frozen=True, slots=True, kw_only=True)
class SavedPool:
    """The configuration in a pool backup.

    Attributes:
        plan: the plan at the time of the backup.
        settings: the entries of master.toml that apply to any master.
        files: the files of /etc/vmpool, by path relative to /.
    """

    plan: Plan
    settings: dict[str, object]
    files: dict[Path, bytes]


def read_saved_pool(archive: tarfile.TarFile) -> SavedPool:
    """Read the configuration from a pool backup.

    A file that master.toml names outside /etc/vmpool is moved there, so that the master can read it.

    Raises:
        DeployError: the backup is not from an installed master.
    """
    saved = {
        Path(member.name).relative_to(FILES): content.read()
        for member in archive.getmembers()
        if member.isfile() and member.name.startswith(f"{FILES}/") and member.size <= FILE_BYTES_MAX
        if ".." not in Path(member.name).parts and (content := archive.extractfile(member))
    }
    plan = saved.get(PLAN) or saved.get(NEW_PLAN)
    if not (plan and MASTER in saved):
        raise DeployError(
            "the backup lacks the configuration of an installed master: configure a master first, "
            "and specify its configuration with --config"
        )
    settings = parse_toml(decode_text(saved[MASTER], str(MASTER)))
    files = {path: x for path, x in saved.items() if ETC in path.parents and path not in _OWN_FILES}
    for name in POOL_FILE_SETTINGS:
        path = Path(settings.get(name, "").lstrip("/"))
        if path in saved and path not in files:
            moved = ETC / name / path.name
            files[moved], settings[name] = saved[path], f"/{moved}"
    settings = {name: value for name, value in settings.items() if name not in _OWN_SETTINGS}
    return SavedPool(plan=parse_plan(plan), settings=settings, files=files)


def without_masters(plan: Plan, survivor: Machine | None = None) -> Plan:
    """Return the plan with all masters but `survivor` revoked, and no other machine promoted.

    The survivor becomes the first master, and runs the arbiter until two more have joined.
    """
    lost = {x.uuid for x in plan.master_machines} - {survivor.uuid if survivor else ""}
    machines = [
        replace(x, is_revoked=True, replaced_at_s=time.time()) if x.uuid in lost else x
        for x in plan.machines
    ]
    leading, arbiter = ([survivor.master_id], survivor.name) if survivor else ([], "")
    return with_revocations(
        replace(without_installation(plan), machines=machines, leading=leading, arbiter=arbiter)
    )
