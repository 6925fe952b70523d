"""Runs qemu-img with progress and cancellation, and builds QEMU's image options.

Secret keys are never passed in a file, or on the command line, which every user of the machine can
read.
"""

import asyncio
import base64
import os
import re
import resource
import signal
import socket
from collections.abc import (
    AsyncGenerator,
    Awaitable,
    Callable,
    Coroutine,
    Iterable,
    Iterator,
    Sequence,
)
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from tempfile import TemporaryFile
from typing import Final
from urllib.parse import parse_qsl, urlsplit

from shared.images.control import (
    CANCEL_POLL_INTERVAL_S,
    CommandControl,
    mentions_no_space,
    sr_full_error,
)
from shared.images.options import KEY_ID, TLS_ID, TLS_OPTION, ImageOptions
from shared.process.background import start_process, wait_for_exit
from shared.process.descriptors import memfd_create
from shared.process.threads import directories_of, in_sr_thread
from shared.protocol.foreign_addresses import TLS_HOSTNAME
from shared.protocol.storage import DiskSpec, StorageConfig
from shared.storage.disk_locks import lock_error
from shared.untrusted.sandbox import IMAGE_CHECK_CPU_S_MAX, start_sandboxed
from shared.xenapi.errors import SrBackendFailure

PROGRESS: Final = re.compile(rb"\(\s*(\d+\.\d+)/100%\)")
POLL_INTERVAL_S: Final = 0.2
# The time after which a tool gives up a request to a Ceph cluster that is unreachable or full.
CEPH_REQUEST_TIMEOUT_S: Final = 60
_STDERR_BYTES_MAX: Final = 65_536
_TARGET_OPTIONS: Final = "--target-image-opts"
# Returns the image options of a disk, given its SR, location, format and backing files.
ImageResolver = Callable[[StorageConfig, str, str, tuple[str, ...]], Awaitable[ImageOptions]]
_DEFAULT_DIRECTORY: Final = Path("/")
_DEVICES: Final = Path("/dev")


def file_driver(path: Path) -> str:
    """Return the name of the QEMU driver that opens a file or a block device."""
    # Other paths are not examined, because their file system may hang.
    return "host_device" if path.is_relative_to(_DEVICES) and path.is_block_device() else "file"


def file_options(path: Path, image_format: str) -> ImageOptions:
    """Return the QEMU options that open one image file in the format `image_format`."""
    return ImageOptions(
        options={
            "driver": image_format,
            "file.driver": file_driver(path),
            "file.filename": str(path),
        }
    )


def chain_options(images: Sequence[Path], *, disable_locking: bool = False) -> ImageOptions:
    """Return the options that open a disk chain, overriding the backing files in its headers.

    Args:
        images: The images from the top down. Each file's suffix is its format.
        disable_locking: If set, the caller may only read the disk. Use it if QEMU may
            be merging some of the images. QEMU locks those, although a merge does not change the
            content that this chain shows.
    """
    options, prefix = dict[str, str](), ""
    for image in images:
        file = f"{prefix}file."
        options |= {f"{prefix}driver": image.suffix[1:], f"{file}driver": file_driver(image)}
        options |= {f"{file}filename": str(image)}
        options |= {f"{file}locking": "off"} if disable_locking else {}
        prefix += "backing."
    return ImageOptions(options=options)


def zeroes_options(size: int) -> ImageOptions:
    """Return the options of a virtual source that reads as `size` zero bytes."""
    return ImageOptions(options={"driver": "null-co", "size": str(size), "read-zeroes": "on"})


def nbd_url_options(url: str) -> ImageOptions:
    """Return the options that open a disk that another host exports over NBD.

    The URL's path is the export name. `nbds:` enables TLS, and a query parameter can give the host
    name that the server's certificate must have.

    Raises:
        SrBackendFailure: `url` is not an `nbd:` or `nbds:` URL with a host and a port.
    """
    parts = urlsplit(url)
    if parts.scheme not in {"nbd", "nbds"} or not (parts.hostname and parts.port):
        raise SrBackendFailure("", "", f"{url} is not a valid NBD URL")
    options = {"driver": "raw", "file.driver": "nbd", "file.server.type": "inet"}
    options |= {"file.server.host": parts.hostname, "file.server.port": str(parts.port)}
    options["file.export"] = parts.path.removeprefix("/")
    if parts.scheme == "nbds":
        options[TLS_OPTION] = TLS_ID
        if name := dict(parse_qsl(parts.query)).get(TLS_HOSTNAME):
            options["file.tls-hostname"] = name
    return ImageOptions(options=options)


async def source_options(spec: DiskSpec, image_of: ImageResolver) -> ImageOptions:
    """Return the options that open the source of a new disk, in an SR or at an NBD URL."""
    if spec.source_storage is None:
        return nbd_url_options(spec.source)
    return await image_of(spec.source_storage, spec.source, spec.source_format, spec.source_layers)


async def copy_into(
    target: ImageOptions,
    source: ImageOptions,
    size: int,
    control: CommandControl,
    *,
    cache: str = "none",
    is_empty: bool = False,
) -> None:
    """Copy `source` into an existing `target` that is at least as large, and flush it.

    Args:
        size: The number of bytes to report as needed if the storage runs full.
        cache: QEMU's cache mode for the target.
        is_empty: The target already reads as zeros, so zeros need not be written.

    Raises:
        Cancelled, SrFull, SrBackendFailure: The copy is incomplete.
    """
    images = ("--image-opts", "--target-image-opts", source, target)
    zero_flag = ("--target-is-zero",) if is_empty else ()
    arguments = ("convert", *source.objects, "-p", "-n", *zero_flag, "-t", cache, *images)
    directory = Path(target.options.get("file.filename", "/")).parent
    await run(
        arguments, size=size, directory=directory, control=control, key=source.key or target.key
    )


async def stream_output(
    arguments: tuple[str | Path | ImageOptions, ...],
    *,
    size: int = 0,
    directory: Path = _DEFAULT_DIRECTORY,
    control: CommandControl | None = None,
    key: bytes = b"",
    success: tuple[int, ...] = (0,),
) -> AsyncGenerator[bytes]:
    """Run qemu-img in a sandbox, and yield its standard output. Closing the generator kills it.

    The sandbox gives access only to the images in `arguments`, and to the directory of each `Path`
    argument. If another process has locked an image, the error is the result of `lock_error`. The
    CPU time of `qemu-img check` is limited to IMAGE_CHECK_CPU_S_MAX.

    Args:
        arguments: The subcommand and its arguments.
        size: The number of bytes that SrFull reports as needed.
        directory: The directory whose free space SrFull reports as available.
        control: Receives progress, and cancels the process.
        key: The secret key that the images refer to, if any.
        success: The exit codes that are no failure.

    Raises:
        Cancelled: `control` was cancelled. The process has exited.
        SrFull, SrBackendFailure: qemu-img has failed.
    """
    # Measure the free space first, because an incomplete image uses space until it is removed.
    free = await in_sr_thread(directory, os.statvfs, directory)
    command, *words = format_arguments(arguments)
    with pass_key(key) as (key_arguments, key_fds), TemporaryFile() as stderr:
        parent_end, child_end = socket.socketpair()
        with child_end, ExitStack() as opened:
            opened.enter_context(parent_end)
            start = partial(
                start_sandboxed,
                ("qemu-img", command, *key_arguments, *words),
                _sandbox_paths(arguments),
                cpu_s_max=IMAGE_CHECK_CPU_S_MAX if command == "check" else resource.RLIM_INFINITY,
                stdout=child_end,
                stderr=stderr,
                pass_fds=key_fds,
                env=tool_environment(),
            )
            process = await start_process(start, directories_of(_sandbox_paths(arguments)))
            opened.pop_all()
        reader, writer = await asyncio.open_connection(sock=parent_end)
        try:
            while chunk := await _read_output(reader, control):
                yield chunk
            code = await wait_for_exit(process)
        finally:
            writer.close()
            if process.returncode is None:
                process.kill()
                await wait_for_exit(process)
        # Read only the end, because a corrupt image causes one line for each of its clusters.
        stderr.seek(max(0, stderr.seek(0, os.SEEK_END) - _STDERR_BYTES_MAX))
        text = stderr.read().decode(errors="replace").strip()
    if code in success:
        return
    if code == -signal.SIGXCPU:
        text = f"checking the image takes more than {IMAGE_CHECK_CPU_S_MAX} s of CPU time"
    if mentions_no_space(text):
        raise sr_full_error(size, free.f_bavail * free.f_frsize)
    raise lock_error(text[-500:]) or SrBackendFailure(str(code), "", text[-500:])


def _with_whole_output[**P](
    stream: Callable[P, AsyncGenerator[bytes]],
) -> Callable[P, Coroutine[None, None, bytes]]:
    async def collect(*arguments: P.args, **options: P.kwargs) -> bytes:
        return b"".join([chunk async for chunk in stream(*arguments, **options)])

    return collect


# Runs qemu-img as `stream_output` does, and returns its whole standard output.
run: Final = _with_whole_output(stream_output)


def tool_environment() -> dict[str, str]:
    """Return the environment for programs that may load librbd, which by default waits forever."""
    names = ("client-mount-timeout", "rados-mon-op-timeout", "rados-osd-op-timeout")
    return os.environ | {"CEPH_ARGS": " ".join(f"--{x}={CEPH_REQUEST_TIMEOUT_S}" for x in names)}


def format_arguments(arguments: Sequence[str | Path | ImageOptions]) -> list[str]:
    """Convert the arguments of a QEMU tool to strings.

    The caller includes `--image-opts` for the source images, and `--target-image-opts` if the last
    image is a target. If an image's options are too long, all images under the same flag are passed
    as `json:` file names, and `-f` or `-O` replaces the flag.
    """
    words = [x.arguments if isinstance(x, ImageOptions) else str(x) for x in arguments]
    sources = [(n, x) for n, x in enumerate(arguments) if isinstance(x, ImageOptions)]
    targets = [sources.pop()] if _TARGET_OPTIONS in words else []
    for flag, images in (("--image-opts", sources), (_TARGET_OPTIONS, targets)):
        if any(image.is_deep for _, image in images):
            for number, options in images:
                words[number] = options.json_name
            option = "-O" if flag == _TARGET_OPTIONS else "-f"
            words[words.index(flag)] = option + images[0][1].options["driver"]
    return words


def _sandbox_paths(arguments: Iterable[str | Path | ImageOptions]) -> Iterator[Path]:
    """Yield the files and directories to which these qemu-img arguments need access."""
    for argument in arguments:
        if isinstance(argument, ImageOptions):
            yield from argument.files
        elif isinstance(argument, Path):
            yield from (argument.parent, argument)  # A volume is a link out of its directory.


async def _read_output(reader: asyncio.StreamReader, control: CommandControl | None) -> bytes:
    """Return qemu-img's next output, or b"" at its end. Report progress, and check `control`."""
    interval_s = CANCEL_POLL_INTERVAL_S if control and control.space else POLL_INTERVAL_S
    while True:
        if control is not None:
            control.check()
        try:
            async with asyncio.timeout(interval_s):
                chunk = await reader.read(65_536)
        except TimeoutError:
            continue
        if control is not None and (percentages := PROGRESS.findall(chunk)):
            control.on_progress(float(percentages[-1]) / 100)
        return chunk


@contextmanager
def pass_key(key: bytes) -> Iterator[tuple[tuple[str, ...], tuple[int, ...]]]:
    """Yield the arguments and file descriptors that pass a secret key to a QEMU tool.

    The key is stored in anonymous memory (memfd). Both tuples are empty if `key` is empty.
    """
    if not key:
        yield (), ()
        return
    descriptor = memfd_create("key")
    try:
        os.write(descriptor, base64.b64encode(key))
        secret = f"secret,id={KEY_ID},format=base64,file=/proc/self/fd/{descriptor}"
        yield ("--object", secret), (descriptor,)
    finally:
        os.close(descriptor)
