"""The keys and checkpoints against which `vmpool log verify` and `audit --from-log` verify."""

from codecs import BOM_UTF8
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, BinaryIO, Final

import typer

from shared.process.extras import install_command
from shared.xenapi.wording import format_size
from vmpool.cli.log.keys import master_keys, parse_keys
from vmpool.client.errors import OperationError, wrap_os_error
from vmpool.client.log_location import locate_log
from vmpool.client.output.render import Terminal

if TYPE_CHECKING:
    from pool_master.shell.log.integrity.checkpoints import ParsedCheckpoints
    from pool_master.shell.log.integrity.proofs import TrustedKey

UNTRUSTED_KEYS_MAX: Final = 10
CHECKPOINT_LINE_BYTES_MAX: Final = 1024 * 1024

CheckpointsOption = Annotated[
    list[Path] | None,
    typer.Option(
        "--checkpoints",
        metavar="FILE",
        help="File with signed checkpoints, all of which the log must match (repeatable).",
    ),
]
TsaCertificateOption = Annotated[
    Path | None,
    typer.Option(
        metavar="FILE",
        help="Trust only checkpoints that were time-stamped by this authority (PEM certificate).",
    ),
]
AllowPartialFlag = Annotated[
    bool,
    typer.Option(
        "--allow-partial",
        help="Accept an export that ends before some checkpoints, or a log without its archive.",
    ),
]


@dataclass(frozen=True, slots=True, kw_only=True)
class Trust:
    """The rules of a verification.

    Attributes:
        keys: The trusted keys.
        files: The files from --checkpoints.
        authority: The certificate of the required time-stamping authority, if any.
        allow_partial: Whether checkpoints may be for records that are not available.
    """

    keys: list[TrustedKey]
    files: list[Path]
    authority: Path | None
    allow_partial: bool
    terminal: Terminal

    def select(self, from_pool: ParsedCheckpoints | None = None) -> ParsedCheckpoints:
        """Return the checkpoints to compare with, from `files` and from the running pool.

        The untrusted keys of checkpoints are reported.

        Raises:
            OperationError: A file cannot be read, the trusted keys signed none of its checkpoints,
                or no checkpoint has the required time stamp.
        """
        from pool_master.shell.log.integrity.checkpoints import ParsedCheckpoints

        from_pool, trusted = from_pool or ParsedCheckpoints(), {key.public for key in self.keys}
        found = from_pool.signed_by(trusted)
        for file in self.files:
            found += _read_given_checkpoints(file, trusted)
        others = {each.key for each in (*from_pool.checkpoints, *found.doubtful)} - trusted
        for key in sorted(others)[:UNTRUSTED_KEYS_MAX]:
            self.terminal.print_note(
                f"the checkpoints of the key {key[:100]!r} confirm nothing; to trust it, use --key",
                "yellow",
            )
        return _filter_time_stamped(found, self.authority) if self.authority else found


def trusted_keys(given: list[str] | None, data: str, config: Path | None) -> list[TrustedKey]:
    """Return the keys from --key, or else those of the masters that this machine knows.

    Raises:
        OperationError: A key is invalid, or none is given and this machine is not a master.
    """
    from pool_master.shell.log.integrity.proofs import TrustedKey

    if given:
        return parse_keys(given)
    try:
        location = locate_log(data, config)
    except OperationError as error:
        raise OperationError(
            "the masters' keys are unknown on this machine: specify them with --key; "
            "`vmpool log keys` prints them on a master"
        ) from error
    return [TrustedKey(public) for public in master_keys(location)]


def _read_given_checkpoints(file: Path, keys: set[str]) -> ParsedCheckpoints:
    from pool_master.shell.log.integrity.checkpoints import parse_given_checkpoints

    with wrap_os_error(f"cannot read {file}"), file.open("rb") as opened:
        found = parse_given_checkpoints(_read_lines(opened), keys)
    if not found.checkpoints:
        raise OperationError(
            f"{file} has no checkpoint that a trusted key has signed: check the file, save it as "
            "UTF-8, not UTF-16, or specify the key with --key"
        )
    return found


def _read_lines(file: BinaryIO) -> Iterator[bytes]:
    """Yield the lines of a checkpoint file; raise an `OperationError` if one is too long.

    Splitting such a line could cut a checkpoint in two, which a forger would arrange by padding.
    """
    while line := file.readline(CHECKPOINT_LINE_BYTES_MAX):
        if len(line) == CHECKPOINT_LINE_BYTES_MAX:
            raise OperationError(
                f"{file.name} has a line of {format_size(CHECKPOINT_LINE_BYTES_MAX)} or more, "
                "which could hide a checkpoint: put each checkpoint on a line of its own"
            )
        yield line.removeprefix(BOM_UTF8)


def _filter_time_stamped(checkpoints: ParsedCheckpoints, authority: Path) -> ParsedCheckpoints:
    """Return the checkpoints, of which only those that `authority` has time-stamped are trusted.

    Raises:
        OperationError: None has a time stamp, the certificate cannot be loaded, or the optional
            package for time stamps is not installed.
    """
    from pool_master.shell.log.integrity.time_stamps import filter_time_stamped, load_authorities

    try:
        stamped = filter_time_stamped(checkpoints, load_authorities(authority))
    except ImportError as error:
        raise OperationError(
            "--tsa-certificate requires an additional package: "
            f"{install_command('rfc3161-client', 'time-stamps')}"
        ) from error
    except (OSError, ValueError) as error:
        raise OperationError(f"cannot load a certificate from {authority}: {error}") from error
    if not stamped.checkpoints:
        raise OperationError(f"no checkpoint has a time stamp by {authority}")
    return stamped
