"""Builds the sandbox for the helper VMs of file restores and conversions.

A guest controls the file systems in its backup, and may exploit first the helper VM's kernel and
then QEMU. The machine that restores files holds the key of the pool's CA. bubblewrap therefore
gives the reader its own mount, PID, IPC and network namespaces, in which it sees only the system's
programs, the NBD sockets of one backup, and a small temporary directory. A reader that root starts
runs as an unprivileged user.

The helper VM's root file system (the libguestfs appliance) is built outside the sandbox, from the
distribution's packages only, and is read-only inside. One restore thus cannot affect a later one.

See docs/design/backups.md#single-files.
"""

import os
import platform
import pwd
import shutil
import stat
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from shared.hardware.accelerator import check_hardware_support
from shared.process.programs import run_for_error
from shared.untrusted.sandbox import MEMORY_BYTES_MAX
from vmpool.backup.errors import BackupError
from vmpool.backup.file_restore import file_reader

# The installation creates the first user. The second is the fallback on other machines.
SANDBOX_USERS: Final = ("vmpool-restore", "nobody")
# Holds directory listings, and the blocks that the replay of a journal writes.
SCRATCH_BYTES_MAX: Final = 1 << 30
BUILD_TIMEOUT_S: Final = 900.0
PROBE_TIMEOUT_S: Final = 60.0
_NAMESPACES: Final = ("--unshare-pid", "--unshare-ipc", "--unshare-net", "--unshare-uts")
_SYSTEM_PATHS: Final = ("/usr", "/bin", "/sbin", "/lib", "/lib64", "/etc/ld.so.cache")
_SCRATCH: Final = "/tmp"  # noqa: S108 - inside the sandbox
_KVM: Final = Path("/dev/kvm")
_PASSED_VARIABLES: Final = ("LIBGUESTFS_BACKEND_SETTINGS", "LIBGUESTFS_MEMSIZE")
_INSTALL_ADVICE: Final = "Install the packages python3-guestfs and bubblewrap."


class SandboxLimits(NamedTuple):
    """The limits for the memory of each process, and for the temporary directory."""

    memory_bytes: int
    scratch_bytes: int


READER_LIMITS: Final = SandboxLimits(MEMORY_BYTES_MAX, SCRATCH_BYTES_MAX)


def reader_command(disks: Sequence[str]) -> list[str]:
    """Return the command that runs file_reader.py in the sandbox, for these NBD sockets.

    The sockets become writable for all users, so they must be in private directories.

    Raises:
        BackupError: A package is missing, or the appliance cannot be built.
    """
    sockets = {f"/disks/{number}": Path(disk) for number, disk in enumerate(disks)}
    for socket in sockets.values():
        socket.chmod(0o666)
    files = appliance_files() | {"/file_reader.py": Path(file_reader.__file__)}
    # Only the distribution's Python has the libguestfs module.
    return sandbox_command(("/usr/bin/python3", "-I", "/file_reader.py", *sockets), files | sockets)


def appliance_files() -> dict[str, Path]:
    """Return the `files` of a sandbox that uses libguestfs.

    Raises:
        BackupError: A package is missing, or the appliance cannot be built.
    """
    appliance = _build_appliance()
    # Files are mounted one by one, because a rebuild deletes their directory.
    files = {f"/appliance/{name}": appliance / name for name in ("kernel", "initrd", "root")}
    # The presence of this file makes libguestfs use the appliance as it is.
    return files | {"/appliance/README.fixed": Path(os.devnull)}


def sandbox_command(
    command: Sequence[str], files: dict[str, Path], limits: SandboxLimits = READER_LIMITS
) -> list[str]:
    """Return a command line that runs `command` in the bubblewrap sandbox.

    The command gets a clean environment, a memory limit, no core dumps and no root privileges. The
    kernel's OOM killer prefers it to the host's guests.

    Args:
        command: The executable and its arguments.
        files: Additional read-only files, keyed by their paths inside the sandbox.

    Raises:
        BackupError: bubblewrap is not installed, or does not work on this machine.
    """
    bubblewrap = find_bubblewrap()
    return [
        # The environment may contain the keys of an S3 bucket.
        *("env", "--ignore-environment", *_environment()),
        *("prlimit", f"--data={limits.memory_bytes}", "--core=0", "--"),
        # The kernel's OOM killer must prefer the helper VM to the host's guests.
        *("choom", "--adjust", "500", "--"),
        *(bubblewrap, "--die-with-parent", "--new-session", "--chdir", "/"),
        *_NAMESPACES,
        *_mount_options(files, limits.scratch_bytes),
        "--",
        *_drop_privileges(),
        *command,
    ]


def find_bubblewrap() -> str:
    """Return the path of bubblewrap, after checking that it may create namespaces.

    Raises:
        BackupError: It is not installed, or the system does not permit its namespaces.
    """
    if (bubblewrap := shutil.which("bwrap")) is None:
        raise BackupError(
            f"cannot start the helper VM: its sandbox (bubblewrap) is not installed. {_INSTALL_ADVICE}"
        )
    probe = (bubblewrap, *_NAMESPACES, "--ro-bind", "/", "/", "--proc", "/proc", "/bin/true")
    if reason := run_for_error(probe, timeout_s=PROBE_TIMEOUT_S):
        raise BackupError(
            f"cannot start the helper VM: its sandbox cannot be created ({reason})."
            " Run the command as root, and not in an unprivileged container."
        )
    return bubblewrap


def private_directory(directory: Path) -> Path:
    """Create a directory that only this user can access, unless it exists, and return it.

    Raises:
        BackupError: Other users have access to the existing directory.
    """
    with suppress(FileExistsError):
        directory.mkdir(mode=0o700)
    status = directory.lstat()
    if not stat.S_ISDIR(status.st_mode) or status.st_uid != os.geteuid() or status.st_mode & 0o077:
        raise BackupError(
            f"cannot start a helper VM: other users can access {directory}. Remove it."
        )
    return directory


def _environment() -> list[str]:
    variables = {name: os.environ[name] for name in _PASSED_VARIABLES if name in os.environ}
    variables |= {
        "PATH": "/usr/bin:/bin",
        "LANG": "C.UTF-8",
        "LIBGUESTFS_BACKEND": "direct",
        "LIBGUESTFS_PATH": "/appliance",
        "LIBGUESTFS_CACHEDIR": _SCRATCH,
    }
    return [f"{name}={value}" for name, value in variables.items()]


def _mount_options(files: dict[str, Path], scratch_bytes: int) -> Iterator[str]:
    parents = {str(parent) for file in files for parent in Path(file).parents}
    for directory in sorted({"/etc", "/var", *parents} - {"/"}):
        yield from ("--perms", "0755", "--dir", directory)
    for path in _SYSTEM_PATHS:
        yield from ("--ro-bind-try", path, path)
    for inside, outside in files.items():
        yield from ("--ro-bind", str(outside), inside)
    yield from ("--proc", "/proc", "--dev", "/dev")
    # A software implementation of KVM can pause the helper VM forever.
    if check_hardware_support() is None:
        yield from ("--dev-bind-try", str(_KVM), str(_KVM))
    yield from ("--perms", "1777", "--size", str(scratch_bytes), "--tmpfs", _SCRATCH)
    # QEMU creates its temporary overlays here.
    yield from ("--symlink", _SCRATCH, "/var/tmp")  # noqa: S108
    yield from ("--remount-ro", "/dev", "--remount-ro", "/")


def _drop_privileges() -> list[str]:
    """Return the command prefix that switches from root to the sandbox's user.

    The prefix is empty if this process does not run as root.
    """
    if os.geteuid() != 0:
        return []
    user = _sandbox_user()
    kvm_group = _KVM.stat().st_gid if _KVM.exists() else 0
    return [
        *("setpriv", f"--reuid={user.pw_uid}", f"--regid={user.pw_gid}"),
        f"--groups={kvm_group}" if kvm_group else "--clear-groups",
        *("--inh-caps=-all", "--bounding-set=-all", "--no-new-privs", "--"),
    ]


def _sandbox_user() -> pwd.struct_passwd:
    for name in SANDBOX_USERS:
        with suppress(KeyError):
            return pwd.getpwnam(name)
    raise BackupError(
        f"cannot start the helper VM: the user {SANDBOX_USERS[0]} does not exist."
        f" Create it with `useradd --system {SANDBOX_USERS[0]}`."
    )


def _build_appliance() -> Path:
    """Build the libguestfs appliance unless it is up to date, and return its directory.

    Raises:
        BackupError: libguestfs is not installed, or the build has failed.
    """
    supermin_inputs = [*Path("/usr").glob("lib*/guestfs/supermin.d")]
    supermin_inputs += Path("/usr/lib").glob(f"{platform.machine()}-*/guestfs/supermin.d")
    if not supermin_inputs or shutil.which("supermin") is None:
        raise BackupError(
            f"cannot start the helper VM: libguestfs is not installed. {_INSTALL_ADVICE}"
        )
    parent = os.environ.get("LIBGUESTFS_CACHEDIR", "/var/tmp")  # noqa: S108 - checked below
    cache = private_directory(Path(parent, f"vmpool-appliance-{os.geteuid()}"))
    appliance = cache / "appliance"
    command = ("supermin", "--build", "--if-newer", "--copy-kernel", "--format", "ext2")
    paths = ("--lock", cache / "lock", "-o", appliance, supermin_inputs[0])
    try:
        subprocess.run(
            (*command, *paths),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            umask=0o022,
            timeout=BUILD_TIMEOUT_S,
            check=True,
        )
    except subprocess.SubprocessError as error:
        reason = (getattr(error, "stderr", None) or b"").decode(errors="replace").strip()
        raise BackupError(
            f"cannot build the helper VM in {cache}: {reason or error}."
            " Run libguestfs-test-tool to check the installation."
        ) from error
    # A distribution may restrict its kernel to root, but the sandbox's user has to read the copy.
    (appliance / "kernel").chmod(0o644)
    # The copy has the date of its package, so supermin would consider the appliance outdated.
    (appliance / "kernel").touch()
    return appliance
