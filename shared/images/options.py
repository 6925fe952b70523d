"""The options with which QEMU opens a disk image, and the interface of an open image."""

import json
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, Protocol

from shared.images.control import CommandControl
from shared.images.formats.blocks import Blocks

# The QEMU object ID of an image's secret key.
KEY_ID: Final = "key0"
# The QEMU object ID of the certificates for mutual TLS with other hosts.
TLS_ID: Final = "tls0"
TLS_OPTION: Final = "file.tls-creds"
TLS_DIRECTORY: Final = "/etc/pki/qemu"
# Half of the kernel's limit for one argument of a command.
_ARGUMENT_CHARACTERS_MAX: Final = 65_536


@dataclass(frozen=True, slots=True, kw_only=True)
class ImageOptions:
    """The options with which QEMU opens an image, and the secret key that they refer to, if any.

    If `record_writer` is set, it must return between the opening of the image and the first write.
    `open_nbd_image` does that, so other tools write to such an image through qemu-nbd.

    If `add_data` is set, it adds the blocks that may hold data, and replaces QEMU's map of the image.
    """

    options: dict[str, str]
    key: bytes = field(default=b"", repr=False)
    record_writer: Callable[[], Awaitable[None]] | None = field(default=None, compare=False)
    add_data: Callable[[Blocks, CommandControl], Awaitable[None]] | None = field(
        default=None, compare=False
    )

    @property
    def objects(self) -> tuple[str, ...]:
        """The `--object` arguments for TLS credentials, if needed. The secret key is not included."""
        if TLS_OPTION not in self.options:
            return ()
        credentials = f"tls-creds-x509,id={TLS_ID},endpoint=client,dir={TLS_DIRECTORY}"
        return ("--object", credentials)

    @property
    def arguments(self) -> str:
        """The options as a single comma-separated `key=value` argument."""
        return ",".join(f"{key}={value.replace(',', ',,')}" for key, value in self.options.items())

    @property
    def is_deep(self) -> bool:
        """Whether the disk chain is so deep that `arguments` is too long for a command line.

        Each key repeats the path to its image, so the length grows quadratically.
        """
        return len(self.arguments) > _ARGUMENT_CHARACTERS_MAX

    @property
    def json_name(self) -> str:
        """The options as a `json:` file name, whose length is linear in the depth of the chain."""
        tree: dict[str, Any] = {}
        for key, value in self.options.items():
            *path, name = key.split(".")
            node = tree
            for part in path:
                node = node.setdefault(part, {})
            node[name] = value
        return "json:" + json.dumps(tree, separators=(",", ":"))

    @property
    def files(self) -> tuple[Path, ...]:
        """The paths that a QEMU tool needs to open the image: its files and any TLS directory."""
        suffix = "file.filename"
        images = [Path(value) for key, value in self.options.items() if key.endswith(suffix)]
        return (*images, *([Path(TLS_DIRECTORY)] if TLS_OPTION in self.options else []))


class OpenImage(Protocol):
    """An open disk image of `size` bytes. Threads on this host can also open it through `path`."""

    size: int
    path: str

    async def read(self, offset: int, length: int) -> bytes:
        """Return `length` bytes from `offset`.

        Raises:
            OSError: the read failed.
        """
        ...

    async def write(self, offset: int, data: bytes) -> None:
        """Write `data` at `offset`.

        Raises:
            OSError: the write failed.
        """
        ...

    async def clear(self, offset: int, length: int) -> None:
        """Zero `length` bytes at `offset`, and release their space if the storage supports it.

        Raises:
            OSError: the write failed.
        """
        ...

    async def flush(self) -> None:
        """Wait until all previous writes are durable, even across a power failure."""
        ...
