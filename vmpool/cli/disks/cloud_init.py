"""The cloud-init options of `vm create` and `vm import`, and the seed disk."""

import io
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any, Final

import msgspec
import typer

from pool_master.core.rules.hardware.cloud_init import CloudInit
from shared.process.text_files import decode_text, read_small_file, read_text_file
from shared.xenapi.paths import CLOUD_INIT_PATH
from vmpool.client.errors import OperationError, UsageError, wrap_os_error
from vmpool.client.output.render import Terminal, read_secret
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
        help="Public SSH key for the guest's user, or a file with such keys (repeatable).",
    ),
]
GuestUserOption = Annotated[
    str, typer.Option(metavar="NAME", help="User to create in the guest. Default: the image's.")
]
GuestPasswordFlag = Annotated[
    bool,
    typer.Option(
        "--guest-password", help="Ask for that user's password, or read it from standard input."
    ),
]
IpOption = Annotated[
    list[str] | None,
    typer.Option(
        "--ip",
        metavar="CIDR",
        help="Static address, such as 192.0.2.10/24 (repeatable). Default: DHCP.",
    ),
]
GatewayOption = Annotated[
    list[str] | None,
    typer.Option(metavar="IP", help="Default gateway, with --ip; one for each IP version."),
]
DnsOption = Annotated[
    list[str] | None,
    typer.Option("--dns", metavar="IP", help="DNS server, with --ip (repeatable)."),
]
GuestAgentFlag = Annotated[
    bool | None,
    typer.Option(
        "--guest-agent/--no-guest-agent",
        show_default=False,
        help="Install the QEMU guest agent at the first boot. This is the default with --image.",
    ),
]
FILE_BYTES_MAX: Final = 1 << 20
_GZIP: Final = b"\x1f\x8b"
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
    _GZIP,
)


def read_cloud_init(terminal: Terminal, options: Mapping[str, Any]) -> CloudInit:
    """Return the settings for a command's cloud-init options, which are its `context.params`.

    The files that the options name are read, and so is the password.

    Raises:
        OperationError: A file is unreadable, or a key file does not contain a public SSH key.
        UsageError: The password is empty.
    """
    settings = CloudInit(
        user_data=_read_file(options["cloud_init"]),
        network_config=_read_file(options["network_config"]),
        ssh_keys=tuple(key for each in options["ssh_key"] or () for key in _public_keys(each)),
        user=options["guest_user"],
        password=_read_password() if options["guest_password"] else "",
        address=" ".join(_split_all(options["ip"])),
        gateway=" ".join(_split_all(options["gateway"])),
        dns=_split_all(options["dns"]),
        guest_agent=bool(options["guest_agent"]),
    )
    _warn_of_missing_header(terminal, settings)
    if settings.address and not settings.dns:
        terminal.print_note("Without --dns, the guest cannot resolve names or install packages.")
    return settings


def _split_all(values: list[str] | None) -> tuple[str, ...]:
    return tuple(" ".join(values or ()).replace(",", " ").split())


def _read_password() -> str:
    if password := read_secret("Password of the guest's user: "):
        return password
    raise UsageError("the guest's password is empty: type it, or pipe it to the command")


def _read_file(name: str) -> bytes:
    """Return a text file as plain UTF-8, and a file that is compressed with gzip unchanged."""
    if not name:
        return b""
    with wrap_os_error(f"cannot read {name}"):
        content = read_small_file(Path(name).expanduser(), FILE_BYTES_MAX)
        return content if content.startswith(_GZIP) else decode_text(content, name).encode()


def _public_keys(value: str) -> tuple[str, ...]:
    """Return the keys in a value of --ssh-key, which is a file's name or the text of keys."""
    from pool_master.core.rules.hardware.ssh_keys import parse_ssh_keys

    is_text = " AAAA" in value or "\n" in value.strip()
    source = "--ssh-key" if is_text else value
    with wrap_os_error(f"cannot read {source}"):
        text = value if is_text else read_text_file(Path(value).expanduser(), FILE_BYTES_MAX)
    try:
        if keys := parse_ssh_keys(text):
            return keys
        problem = "no key"
    except ValueError as error:
        problem = str(error)
    raise OperationError(f"{source} is not a public SSH key: it contains {problem}")


def _warn_of_missing_header(terminal: Terminal, settings: CloudInit) -> None:
    """Print a warning if the user data starts with no header that cloud-init recognizes."""
    if settings.user_data and not settings.user_data.lower().startswith(USER_DATA_HEADERS):
        terminal.print_note(
            "cloud-init ignores user data that does not start with a header such as #cloud-config"
        )


def add_seed_disk(client: PoolClient, vm: str, settings: CloudInit) -> None:
    """Add a read-only cloud-init seed disk to an existing halted VM, unless `settings` is empty.

    The settings are uploaded to the pool, which builds the disk.
    """
    if settings == CloudInit():
        return
    body = msgspec.json.encode(settings)
    upload(client, CLOUD_INIT_PATH, io.BytesIO(body), lambda *_: None, size=len(body), vm=vm)
