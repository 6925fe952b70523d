"""Reads OVF packages (DMTF DSP0243).

A package is either an OVA file, which is a tar archive, or an OVF descriptor with the other files
in its directory. Packages are untrusted, so they cannot refer to files outside the archive or
directory.
"""

import codecs
import glob
import hashlib
import io
import tarfile
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from itertools import chain, count, islice, takewhile
from pathlib import Path
from posixpath import basename, dirname, join, normpath, splitext
from typing import BinaryIO, Final, Protocol, cast
from urllib.parse import unquote

from pool_master.shell.transfers.checksum_lists import Checksum, Manifest, unlisted_file_message
from pool_master.shell.transfers.ovf import OvfDisk, OvfError
from pool_master.shell.transfers.ovf_reader import (
    MANIFEST_SUFFIX,
    TAR_ERRORS,
    is_package_file,
    read_manifest,
)
from shared.process.text_files import TEXT_BYTES_MAX
from shared.storage.disk_images import RAW
from shared.untrusted.archives import open_untrusted_tar
from shared.xenapi.errors import ImportFailed
from vmpool.cli.disks.contents import DiskFile, identify_disk_file
from vmpool.client.errors import OperationError
from vmpool.client.input_file import InputFile, open_decompressed, read_chunks, stream_input

DESCRIPTOR_SUFFIX: Final = ".ovf"


class _PackageFiles(Protocol):
    def open(self, name: str) -> BinaryIO | None:
        """Open a file of the package, or return None if it does not exist."""
        ...


class _Archive:
    """The files of a tar archive, by normalized name (without a leading "./")."""

    def __init__(self, file: BinaryIO) -> None:
        try:
            self._archive = open_untrusted_tar(file)
            self.members = {normpath(each.name): each for each in self._archive if each.isfile()}
        except TAR_ERRORS as error:
            raise OperationError(f"the archive is damaged: {error}") from error

    def open(self, name: str) -> BinaryIO | None:
        """Open a regular or sparse member, or return None if it does not exist."""
        member = self.members.get(name)
        return cast("BinaryIO | None", member and self._archive.extractfile(member))


class _Directory:
    """The files below a local directory."""

    def __init__(self, root: Path) -> None:
        self._root = root.resolve()

    def open(self, name: str) -> BinaryIO | None:
        """Open a file, or return None if it does not exist or is outside the directory."""
        path = (self._root / name).resolve()
        with suppress(FileNotFoundError, IsADirectoryError):
            return path.open("rb") if path.is_relative_to(self._root) else None
        return None


class OvfPackage:
    """An open OVF package.

    Attributes:
        vms: The VMs that the descriptor defines.
        has_checksums: Whether the package has a manifest with checksums.

    Raises:
        OperationError: The package is damaged, or defines no importable VM.
    """

    def __init__(self, files: _PackageFiles, descriptor: str, manifest: str) -> None:
        # Imported lazily, because it loads the event loop library, which slows down other commands.
        from pool_master.shell.transfers.ovf_sandbox import parse_ovf

        self._files = files
        self._directory = dirname(descriptor)
        self._manifest = Manifest()
        try:
            if file := files.open(manifest):
                with file:
                    content = _join_small_file(manifest, read_chunks(file))
                self._manifest = read_manifest(manifest, content)
            self.has_checksums = bool(self._manifest)
            name = basename(descriptor)
            self.vms = parse_ovf(name, _join_small_file(name, self._read_verified(name)))
        except (OvfError, tarfile.TarError) as error:
            raise OperationError(str(error)) from error
        except ImportFailed as error:
            raise OperationError(error.parameters[0]) from error

    @contextmanager
    def disk_file(self, disk: OvfDisk) -> Iterator[DiskFile]:
        """Open a disk's image for a single sequential read.

        An image that is compressed or split into chunks is first unpacked into a temporary file.
        The manifest's checksum is verified when the image has been read to its end.

        Raises:
            OperationError: The file is missing from the package or from its manifest, or is not
                an importable image.
        """
        names = [disk.file] if self._exists(disk.file) else self._chunks_of(disk)
        for name in filter(self._exists, names) if self._manifest else ():
            if not any(map(self._checksum, self._candidate_paths(name))):
                raise OperationError(unlisted_file_message(name))
        content = chain.from_iterable(map(self._read_verified, names))
        with ExitStack() as stack:
            source = stream_input(disk.file, content)
            if source.decompressor or len(names) > 1:
                source = stack.enter_context(open_decompressed(source))
                yield identify_disk_file(stack.enter_context(source.as_seekable()))
                return
            file = stack.enter_context(self._open(names[0])[1])
            size = file.seek(0, io.SEEK_END)
            header = identify_disk_file(InputFile(disk.file, file, source.head, size)).header
            # Without a size, a raw image is treated as a stream, whose zeros are not sent.
            yield DiskFile(replace(source, size=None if header.format == RAW else size), header)

    def _chunks_of(self, disk: OvfDisk) -> list[str]:
        """Return the names of the numbered chunk files into which a disk's file is split.

        Their number is computed from the descriptor's chunk size and file size. If either is
        missing, the existing chunk files are returned, or the unsplit file's name if there are
        none.
        """
        names = (f"{disk.file}.{number:09}" for number in count())
        if disk.chunk_size and disk.file_size:
            return [*islice(names, -(-disk.file_size // disk.chunk_size))]
        return [*takewhile(self._exists, names)] or [disk.file]

    def _read_verified(self, name: str) -> Iterator[bytes]:
        """Yield a file's contents, then raise `OperationError` if its checksum is wrong.

        A file that the manifest does not list is not verified. A missing or unreadable archive
        member also raises `OperationError`.
        """
        path, file = self._open(name)
        _, algorithm, expected = self._checksum(path) or (name, "sha256", "")
        digest = hashlib.new(algorithm, usedforsecurity=False)
        with file:
            try:
                for piece in read_chunks(file):
                    digest.update(piece)
                    yield piece
            except tarfile.TarError as error:
                raise OperationError(f"{name} is damaged: {error}") from error
        if expected and digest.hexdigest() != expected:
            raise OperationError(
                f"{name} is damaged or was modified: its checksum does not match the manifest"
            )

    def _checksum(self, path: str) -> Checksum | None:
        return self._manifest.find(path.removeprefix(f"{self._directory}/"))

    def _open(self, name: str) -> tuple[str, BinaryIO]:
        """Open a file that the descriptor refers to. Return its package path and the file.

        Raises:
            OperationError: The file is missing from the package.
        """
        for path in self._candidate_paths(name):
            if file := self._files.open(path):
                return path, file
        raise OperationError(
            f"{name} is missing from the package. The import needs all files of the VM."
        )

    def _exists(self, name: str) -> bool:
        for path in self._candidate_paths(name):
            if file := self._files.open(path):
                file.close()
                return True
        return False

    def _candidate_paths(self, name: str) -> list[str]:
        """Return the package paths for a file reference: literal, and percent-decoded.

        A reference is a URI (RFC 3986), in which %20 stands for a space.
        """
        return [normpath(join(self._directory, each)) for each in (name, unquote(name))]


def _join_small_file(name: str, pieces: Iterator[bytes]) -> bytes:
    """Return the content of a descriptor or manifest. Raise `OperationError` if it is too large."""
    content = bytearray()
    for piece in pieces:
        content += piece
        if len(content) > TEXT_BYTES_MAX:
            raise OperationError(f"{name} is larger than the limit of {TEXT_BYTES_MAX >> 20} MiB")
    return bytes(content)


def _find_manifest(descriptor: str, names: Iterable[str]) -> str:
    """Return the manifest among `names` that is named after the descriptor, or else another one."""
    own = splitext(descriptor)[0] + MANIFEST_SUFFIX
    found = [name for name in names if is_package_file(name, MANIFEST_SUFFIX)]
    return min(found, key=lambda name: name.lower() != own.lower(), default=own)


@contextmanager
def open_package(source: InputFile) -> Iterator[OvfPackage]:
    """Open the package of an OVF descriptor, or of an OVA file that may be compressed.

    A descriptor's package consists of the files in its directory. An OVA that is compressed or
    cannot seek is first copied to a temporary file.

    Raises:
        OperationError: The archive has no descriptor or several, or the package is damaged.
    """
    if is_ovf_descriptor(source):
        path = Path(source.name)
        # The directory may contain other packages, so the manifest must have the same stem.
        beside = (each.name for each in path.parent.glob(f"{glob.escape(path.stem)}.??"))
        yield OvfPackage(_Directory(path.parent), path.name, _find_manifest(path.name, beside))
        return
    with open_decompressed(source) as plain, plain.as_seekable() as seekable:
        archive = _Archive(seekable.file)
        names = [x for x in archive.members if is_package_file(x, DESCRIPTOR_SUFFIX)]
        if not names:
            raise OperationError(
                f"{source.name} is an archive without an OVF descriptor. Unpack it first with "
                "tar -xf"
            )
        if len(names) > 1:
            raise OperationError(
                f"{source.name} contains several OVF descriptors. Unpack it, and import one of "
                f"{', '.join(names)}"
            )
        yield OvfPackage(archive, names[0], _find_manifest(names[0], archive.members))


def is_ovf_descriptor(source: InputFile) -> bool:
    """Return whether a file's name or first bytes identify it as an OVF descriptor."""
    is_xml = source.head.lstrip(codecs.BOM_UTF8 + b" \r\n").startswith(b"<")
    return source.name.lower().endswith(DESCRIPTOR_SUFFIX) or (
        is_xml and b"Envelope" in source.head
    )
