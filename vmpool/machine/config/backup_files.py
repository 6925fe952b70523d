"""Selects the configuration files and keys that a pool backup contains."""

from collections.abc import Iterator
from pathlib import Path
from typing import Final

from host_agent.shell.machine import IDENTITY_FILE
from pool_master.config import MasterConfig
from vmpool.client.settings import MACHINE_DIRECTORY

# The certificates, keys and systemd units that `vmpool pool init` or `join` has installed.
KEY_DIRECTORIES: Final = tuple(Path("/etc/pki") / name for name in ("CA", "libvirt", "qemu"))
UNIT_DIRECTORY: Final = Path("/etc/systemd/system")
# Configuration files and keys are small. The limit excludes an event log in the same directory.
FILE_BYTES_MAX: Final = 1 << 20
# The settings that name a file which applies to the whole pool.
POOL_FILE_SETTINGS: Final = (
    *("password_file", "fence_file", "channels_file", "oidc_secret_file", "image_catalog_file"),
)


def config_files(config: Path, master_config: MasterConfig) -> Iterator[Path]:
    """Yield the absolute paths of a master's configuration files and keys, for a backup.

    These are the files below the directory of `config`, and the secret and TLS files that
    `master_config` refers to. On an installed machine, the certificates in `KEY_DIRECTORIES` and
    vmpool's systemd units are included too.

    Missing files, SQLite files and files larger than FILE_BYTES_MAX are skipped. So is the record
    of the machine's hardware identity, so that another machine with these files can replace this
    one.
    """
    named = [getattr(master_config, name) for name in POOL_FILE_SETTINGS]
    named += [
        master_config.nats_nkey_seed_file,
        master_config.tls_certificate,
        master_config.tls_key,
        master_config.tls_ca_file,
    ]
    found = sorted(config.parent.rglob("*"))
    if config.parent == MACHINE_DIRECTORY:
        found += [path for directory in KEY_DIRECTORIES for path in sorted(directory.rglob("*"))]
        found += sorted(UNIT_DIRECTORY.glob("vmpool-*.service"))
    for path in dict.fromkeys([*found, *(Path(name) for name in named if name)]):
        is_included = ".sqlite" not in path.name and path.name != IDENTITY_FILE.name
        if is_included and path.is_file() and path.stat().st_size <= FILE_BYTES_MAX:
            yield path.absolute()
