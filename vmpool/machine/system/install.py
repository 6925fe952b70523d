"""Installs this machine's configuration when it joins, and updates changed files later."""

import sys
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import deploy
from shared.process.files import fsync_directory, write_atomically
from shared.process.programs import run_program
from vmpool.machine.config.machine_files import (
    ETC,
    MACHINE_SECRET,
    ROOT,
    Identity,
    MachineLayout,
    arbiter_files,
    machine_files,
    master_files,
    write_private,
)
from vmpool.machine.config.plan import DeployError, Machine, Plan
from vmpool.machine.config.service_keys import ServiceKeys

SCRIPT: Final = Path(deploy.__file__).parent / "install.sh"
SCRIPT_TIMEOUT_S: Final = 300.0
# The state directories of the agent, the master and the nats-servers.
STATE_DIRECTORIES: Final = (
    "var/lib/vmpool/agent",
    "var/lib/vmpool/master",
    "var/lib/vmpool/nats",
    "var/lib/vmpool/nats-arbiter",
)
# The name prefix of their subdirectories for the state of a previous pool.
ARCHIVE_PREFIX: Final = "earlier-pool-"


def assert_requirements(*, is_host: bool) -> None:
    """Check that the software that `install` needs is present, without changing anything.

    With systemd, vmpool must be installed in /opt/vmpool and be usable without root. A host
    (`is_host`) also needs libvirt.

    Raises:
        DeployError: this machine does not meet a requirement.
    """
    _run_script("--check", *["host"] * is_host)


def archive_previous_state(root: Path = ROOT) -> None:
    """Move the services' state from a previous pool into a subdirectory of each directory.

    Otherwise the agent would wait for the previous pool's leader, whose term was higher, and the
    master would find another pool's event log.
    """
    for directory in STATE_DIRECTORIES:
        entries = [x for x in (root / directory).glob("*") if not x.name.startswith(ARCHIVE_PREFIX)]
        old = (
            Path(tempfile.mkdtemp(prefix=ARCHIVE_PREFIX, dir=root / directory)) if entries else root
        )
        for each in entries:
            each.rename(old / each.name)
        if entries:
            fsync_directory(old)
            fsync_directory(old.parent)


def install(
    plan: Plan,
    machine: Machine,
    identity: Identity,
    keys: ServiceKeys,
    *,
    settings: Mapping[str, object] = {},
    files: Mapping[Path, bytes] = {},
) -> None:
    """Install all files of a pool member on this machine, and start its services.

    `settings` are added to master.toml. `files` are installed too, unless they are generated. The
    password file is the exception, because it may define more users than root.

    Raises:
        DeployError: `deploy/install.sh` fails, for example because a requirement is not met.
    """
    generated = machine_files(plan, machine, identity, keys, layout=MachineLayout(master=settings))
    passwords = {path: content for path, content in files.items() if path == ETC / "password"}
    _install_files({**files, **generated, **passwords})


def install_master(plan: Plan, machine: Machine) -> None:
    """Install the additional files of a master on this member, and start its services.

    Raises:
        DeployError: `deploy/install.sh` fails, for example because a requirement is not met.
    """
    _install_files(master_files(plan, machine))


def install_arbiter(plan: Plan, machine: Machine) -> None:
    """Install the arbiter on this master, and start it. Raises DeployError if that fails."""
    _install_files(arbiter_files(plan, machine))


def _install_files(files: Mapping[Path, bytes]) -> None:
    with tempfile.TemporaryDirectory() as directory:
        for path, content in files.items():
            write_private(Path(directory) / path, content)
        _run_script(directory)


def _run_script(*arguments: str) -> None:
    done = run_program(["bash", SCRIPT, *arguments], timeout_s=SCRIPT_TIMEOUT_S)
    if done.returncode:
        raise DeployError(done.stderr.strip() or f"{SCRIPT} failed")
    sys.stderr.write(done.stderr)  # Notices about changes to the administrator's setup.


def replace_files(files: Mapping[Path, bytes], root: Path = ROOT) -> list[Path]:
    """Write the files whose content differs, and return their paths.

    An existing file keeps its owner and mode. A new file in /etc/vmpool may contain passwords, as
    nats.conf does, so only its owner and the directory's group can read it. Other new files are
    certificates and revocation lists, and are world-readable. Only the owner can ever read the
    machine secret.
    """
    changed = []
    for path, content in files.items():
        file = root / path
        if file.exists() and file.read_bytes() == content:
            continue
        file.parent.mkdir(parents=True, exist_ok=True)
        if path == MACHINE_SECRET:
            mode, owner = 0o600, None
        elif file.exists():
            previous = file.stat()
            mode, owner = previous.st_mode & 0o777, (previous.st_uid, previous.st_gid)
        elif path.is_relative_to(ETC):
            mode, owner = 0o640, (-1, (root / ETC).stat().st_gid)
        else:
            mode, owner = 0o644, None
        write_atomically(file, content, mode=mode, owner=owner)
        changed.append(path)
    return changed
