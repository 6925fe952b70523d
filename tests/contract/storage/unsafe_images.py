"""Images that try to make a host open files outside their SR."""

import os
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Final

SECRET: Final = "/etc/hostname"


def qemu_img(*arguments: str) -> None:
    subprocess.run(["qemu-img", *arguments], check=True)


def built_on(name: str, image_format: str = "raw") -> Callable[[Path], None]:
    """An image that names this one as its base."""
    below = ("-u", "-F", image_format, "-b", name)
    return lambda image: qemu_img("create", "-q", "-f", "qcow2", *below, str(image), "1M")


def with_data_file(image: Path) -> None:
    own = image.with_suffix(".data")
    qemu_img("create", "-q", "-f", "qcow2", "-o", f"data_file={own}", str(image), "1M")
    data = image.read_bytes()
    assert str(own).encode() in data
    own.unlink()
    own.symlink_to(SECRET)


ATTACKS: Final = {
    "a link": lambda image: image.symlink_to(SECRET),
    "a pipe": os.mkfifo,
    "a file of the host": built_on(SECRET),
    "a file above": built_on(f"../../../../..{SECRET}"),
    "options": built_on(
        f'json:{{"driver":"raw","file":{{"driver":"file","filename":"{SECRET}"}}}}'
    ),
    "a server": built_on("nbd://127.0.0.1:10809/disk"),
    "itself": lambda image: built_on(image.name, "qcow2")(image),
    "a data file": with_data_file,
}
