"""Opens a backed-up disk for a restore, and either rejects or reports any damage.

A backup with checksums is verified block by block while it is read. For a backup without checksums,
only the qcow2 tables, and the data that it inherits from a backup with checksums, can be checked.
"""

from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Final, NoReturn

from shared.images.formats.blocks import BLOCK_BYTES
from shared.images.options import ImageOptions
from vmpool.backup.store.checksums import (
    BlockSet,
    ChecksumTable,
    DamagedFile,
    add_block,
    byte_ranges,
    open_table,
    verify_description,
)
from vmpool.backup.store.damage import RESTORE_ADVICE, Damage, DamagedBackup, take_inventory
from vmpool.backup.store.description import Backup, Disk
from vmpool.backup.store.image_content import Content, UnreadableImage, open_content, open_reader
from vmpool.backup.store.images import assert_chain_consistent, chain_options, layer_options
from vmpool.backup.store.scrub import Verifier, diagnose

# Limits the segments of 16 MiB that are read again to find the damaged image.
_DIAGNOSED_SEGMENTS_MAX: Final = 8


@dataclass(slots=True)
class CheckedDisk:
    """A disk of the backup in `directory`, whose data is verified while it is read.

    Attributes:
        bad: The blocks that were unreadable or did not match their checksums.
        error: The first fault that was found; empty if there was none.
        is_unverified: The backup is damaged, and no checksums show which blocks are affected.
    """

    directory: Path
    backup: Backup
    disk: Disk
    bad: BlockSet = field(default_factory=dict)
    error: str = ""
    is_unverified: bool = False

    @property
    def image(self) -> Path:
        """The path of the top image in the disk's chain."""
        return self.directory / self.disk.file

    @contextmanager
    def open(self) -> Iterator[tuple[ImageOptions, ChecksumTable | None]]:
        """Yield QEMU's options for the disk chain, and the checksum table if there is one.

        Raises:
            DamagedBackup: The images or the table are damaged, or the body of the `with` statement
                raised DamagedFile or UnreadableImage.
        """
        try:
            with ExitStack() as stack:
                table = self._open_table(stack)
                if table is None:
                    self._check_without_table()
                yield chain_options(self.image), table
        except (DamagedFile, UnreadableImage) as error:
            self._add_problem(error)
            raise DamagedBackup(self.backup.name, self.diagnose(), RESTORE_ADVICE) from error

    @contextmanager
    def content(self) -> Iterator[Content]:
        """Yield the disk's content. Reading its file fails at the first bad block.

        Raises:
            DamagedBackup: The backup is damaged.
        """
        with (
            self.open() as (options, table),
            open_content(options, table, self._abort_on_bad_block) as content,
        ):
            yield content

    @contextmanager
    def salvage(self) -> Iterator[Content]:
        """Yield the disk's content despite damage, and collect the bad blocks while it is read.

        A block that does not match its checksum is delivered as it is, an unreadable one as zeros.
        Damage to metadata sets `error` instead of raising an error. Images that QEMU cannot open
        are skipped, and `is_unverified` is set if the damaged disk has no usable checksum table.
        """
        with ExitStack() as stack:
            table = None
            try:
                table = self._open_table(stack)
                if table is None:
                    self._check_without_table()
            except (DamagedFile, UnreadableImage) as error:
                self._add_problem(error)
            for find_options in (
                partial(chain_options, self.image),
                self._readable_layers,
                lambda: None,
            ):
                try:
                    content = stack.enter_context(
                        open_content(find_options(), table, self.add_bad_block)
                    )
                    break
                except (DamagedFile, UnreadableImage) as error:
                    self._add_problem(error)
            else:
                raise AssertionError("a disk without images can always be opened")
            self.is_unverified = table is None and bool(self.error)
            yield content

    def reading(self) -> AbstractContextManager[None]:
        """Return a context for each access to the images of `open`, which limits a remote read."""
        return nullcontext()

    def add_bad_block(self, block: int) -> None:
        """Record the number of a block that is unreadable or does not match its checksum.

        This also sets `error`, unless an earlier fault was recorded.
        """
        add_block(self.bad, block)
        self.error = self.error or f"bad data at disk offset {block * BLOCK_BYTES}"

    def bad_ranges(self, size: int) -> list[tuple[int, int]]:
        """Return the byte ranges (start, exclusive end) of a salvaged disk that may be wrong.

        `size` is the size of the disk in bytes. If `is_unverified` is set, the result is the whole
        disk.
        """
        return [(0, size)] if self.is_unverified else list(byte_ranges(self.bad, size))

    def diagnose(self) -> list[Damage]:
        """Identify the damaged files that caused `error`, record them, and return them."""
        sample = dict(islice(self.bad.items(), _DIAGNOSED_SEGMENTS_MAX))
        return diagnose(self.image, sample, self.error)

    def raise_if_damaged(self) -> None:
        """Check that all reads so far were correct.

        Only bad blocks count. Their cause is diagnosed and recorded with `diagnose`.

        Raises:
            DamagedBackup: A read has found damage.
        """
        if self.bad:
            raise DamagedBackup(self.backup.name, self.diagnose(), RESTORE_ADVICE)

    def _abort_on_bad_block(self, block: int) -> NoReturn:
        self.add_bad_block(block)
        raise UnreadableImage(self.error)

    def _add_problem(self, error: DamagedFile | UnreadableImage) -> None:
        """Set `error` to the error's text, unless an earlier fault was recorded."""
        self.error = self.error or str(error)

    def _check_without_table(self) -> None:
        """Check a disk that has no checksum table, and raise DamagedFile if it is damaged.

        This checks the qcow2 metadata of the whole chain, and verifies any data that the disk
        inherits from an earlier backup with checksums.
        """
        assert_chain_consistent(self.image)
        inventory = take_inventory(self.directory.parent)
        image = inventory.directory / self.directory.name / self.disk.file
        if found := Verifier(inventory).inherited_damage(image):
            raise DamagedFile(
                inventory.directory / found[0].backup / found[0].file, found[0].reason
            )

    def _open_table(self, stack: ExitStack) -> ChecksumTable | None:
        """Open the disk's checksum table on `stack`, or return None if the backup has none.

        Raises:
            DamagedFile: The description, the manifest or the table is damaged.
        """
        manifest = verify_description(self.directory, self.backup)
        if manifest is None:
            return None
        if self.disk.file not in manifest.disks:
            raise DamagedFile(self.image, "the image is in a restic repository: see README.txt")
        return stack.enter_context(open_table(self.image, manifest.disks[self.disk.file]))

    def _readable_layers(self) -> ImageOptions | None:
        """Return options for only those images of the chain that QEMU can open, or None."""
        inventory = take_inventory(self.directory.parent)
        image = inventory.directory / self.directory.name / self.disk.file
        below = inventory.predecessors(image) or inventory.chain(image)[1:]
        readable = []
        for layer in (image, *below):
            if layer in inventory.backing:
                with suppress(UnreadableImage), open_reader(layer_options([layer])):
                    readable.append(layer)
        return layer_options(readable) if readable else None
