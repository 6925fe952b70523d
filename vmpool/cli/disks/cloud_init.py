"""The cloud-init options of `vm create` and `vm import`, and the seed disk."""

import base64
import io
from pathlib import Path
from typing import Annotated, Final

import msgspec
import typer

from pool_master.core.rules.hardware.cloud_init import CloudInit
from shared.xenapi.paths import CLOUD_INIT_PATH
from vmpool.client.errors import OperationError, wrap_os_error
from vmpool.client.output.render import Terminal
from vmpool.client.pool_client import PoolClient
from vmpool.client.transfers import upload

CloudInitOption = Annotated[
    str,
    typer.Option("--cloud-init", metavar="FILE", help="cloud-init user data for the first boot."),
]
NetworkConfigOption = Annotated[
    str,
    typer.Option("--network-config", metavar="FILE", help="cloud-init network configuration."),
]
SshKeysOption = Annotated[
    list[str] | None,
    typer.Option(
        "--ssh-key",
        metavar="FILE",
        help="Public SSH key for the image's default user (repeatable).",
    ),
]
# cloud-init ignores user data that starts with none of these prefixes. Other tools that read seed
# disks have their own formats, so a different prefix causes only a warning.
USER_DATA_HEADERS: Final = (
    b"#cloud-",
    b"#!",
    b"#include",
    b"#part-handler",
    b"## template:",
    b"content-type:",
    b"mime-version:",
    b"\x1f\x8b",
)


def cloud_init(
    terminal: Terminal, user_data: str, network_config: str, ssh_keys: list[str] | None
) -> CloudInit:
    """Read the files that the cloud-init options name. Empty paths are skipped.

    Raises:
        OperationError: A file is unreadable, or a key file does not contain a public SSH key.
    """
    settings = CloudInit(
        user_data=_read_file(user_data),
        network_config=_read_file(network_config),
        ssh_keys=tuple(_public_key(name) for name in ssh_keys or ()),
    )
    _warn_of_missing_header(terminal, settings)
    return settings


def _read_file(name: str) -> bytes:
    if not name:
        return b""
    with wrap_os_error(f"cannot read {name}"):
        return Path(name).expanduser().read_bytes()


def _public_key(name: str) -> str:
    text = _read_file(name).decode(errors="replace").strip()
    if "PRIVATE KEY" in text or len(text.split()) < 2:
        raise OperationError(
            f"{name} is not a public SSH key. The name of a public key file usually ends with .pub"
        )
    return text


def _warn_of_missing_header(terminal: Terminal, settings: CloudInit) -> None:
    """Print a warning if the user data starts with no header that cloud-init recognizes."""
    if settings.user_data and not settings.user_data.lower().startswith(USER_DATA_HEADERS):
        terminal.print_note(
            "cloud-init ignores user data that does not start with a header such as #cloud-config"
        )


def encode_cloud_init(settings: CloudInit) -> dict[str, str]:
    """Return the parameter `cloud_init` of `VM.install`."""
    entries = {
        "user_data": base64.b64encode(settings.user_data).decode(),
        "network_config": base64.b64encode(settings.network_config).decode(),
        "ssh_keys": "\n".join(settings.ssh_keys),
    }
    return {key: value for key, value in entries.items() if value}


def add_seed_disk(client: PoolClient, vm: str, settings: CloudInit) -> None:
    """Add a read-only cloud-init seed disk to an existing halted VM, unless `settings` is empty.

    The settings are uploaded to the pool, which builds the disk.
    """
    if settings == CloudInit():
        return
    body = msgspec.json.encode(settings)
    upload(client, CLOUD_INIT_PATH, io.BytesIO(body), lambda *_: None, size=len(body), vm=vm)
