"""`vmpool log keys`, and the selection of the keys whose signatures `vmpool log verify` trusts.

A checkpoint names its own key, so a valid signature alone proves nothing. The keys of present and
former masters come from the pool's plan, never from the event log that is being verified.
"""

from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from shared.process.text_files import read_text_file
from vmpool.cli.log.restore import ConfigOption, DataOption
from vmpool.client.errors import OperationError, wrap_os_error
from vmpool.client.log_location import LogLocation, locate_log
from vmpool.client.options import JsonFlag, options_of
from vmpool.client.output.render import Terminal

if TYPE_CHECKING:
    from pool_master.shell.log.integrity.proofs import TrustedKey
    from shared.messaging.nkeys import Nkey

KeyOption = Annotated[
    list[str] | None,
    typer.Option(
        "--key",
        metavar="KEY",
        help="Trust only this public key, or the keys in this file from `vmpool log keys` "
        "(repeatable). Default: the keys of the pool's present and former masters.",
    ),
]


def keys(
    context: typer.Context,
    *,
    config: ConfigOption = None,
    data: DataOption = "",
    as_json: JsonFlag = False,
) -> None:
    """Print the public keys of the pool's present and former masters. Run this on a master.

    Each line has a verifier key, the same key as a NATS nkey, and the master's name. An auditor
    passes the saved output to `vmpool log verify --key`.
    """
    import asyncio

    from pool_master.shell.log.integrity.proofs import TrustedKey

    location = locate_log(data or options_of(context).data, config)
    with wrap_os_error(f"cannot read the log replica at {location.replica_path}"):
        location.replica_path.stat()  # Opening a missing replica would create it.
        name = asyncio.run(_read_key_name(location.replica_path))
    rows = [
        {"verifier_key": TrustedKey(public, name).verifier_key, "nkey": public, "master": master}
        for public, master in master_keys(location).items()
    ]
    Terminal(is_json=as_json).print_json(rows)
    for row in () if as_json else rows:
        print(*row.values())  # The terminal's console would wrap the line.


async def _read_key_name(path: Path) -> str:
    from pool_master.shell.log.integrity.tree_builder import read_key_name
    from pool_master.shell.log.replica import LogReplica

    replica = await LogReplica.open(path)
    try:
        return await read_key_name(replica)
    finally:
        await replica.close()


def master_keys(location: LogLocation) -> dict[str, str]:
    """Return the names of the pool's present and former masters, by public nkey.

    A master that was configured by hand has no plan, and knows only its own key.

    Raises:
        OperationError: The plan or this master's key cannot be read.
    """
    from vmpool.machine.config.machine_files import NEW_PLAN
    from vmpool.machine.config.machines import PLAN
    from vmpool.machine.config.plan import DeployError, parse_plan

    found: dict[str, str] = {}
    for file in (location.config_file.with_name(name) for name in (NEW_PLAN.name, PLAN)):
        try:
            with suppress(FileNotFoundError):
                plan = parse_plan(file.read_bytes())
                masters = (each for each in plan.machines if plan.is_master(each))
                found |= {each.master_key: each.name for each in masters if each.master_key}
        except (OSError, DeployError) as error:
            raise OperationError(
                f"cannot read the masters' keys from {file}: {error}; specify them with --key"
            ) from error
    return found | {own_key(location).public: location.name}


def own_key(location: LogLocation) -> Nkey:
    """Return the signing key of the master at `location`.

    Raises:
        OperationError: The key cannot be read.
    """
    from pool_master.shell.log.integrity.checkpoint_loop import signing_key_file
    from shared.messaging.nkeys import Nkey

    file = signing_key_file(location.credentials.nkey_seed_file, location.replica_path.parent)
    try:
        return Nkey.from_seed(file.read_text().strip())
    except (OSError, ValueError) as error:
        raise OperationError(f"cannot read the master's key from {file}: {error}") from error


def parse_keys(values: list[str]) -> list[TrustedKey]:
    """Return the keys for the values of --key. A value is a key, or a file with one key per line.

    In a file, only the first word of a line counts, and lines that begin with # are ignored.

    Raises:
        OperationError: A value is neither a key nor a file with keys.
    """
    from pool_master.shell.log.integrity.proofs import TrustedKey

    found = []
    for value in values:
        with suppress(ValueError):
            found.append(TrustedKey.parse(value))
            continue
        problem = f"--key {value} is neither a public key nor a file from `vmpool log keys`"
        try:
            lines = [line.split() for line in read_text_file(Path(value)).splitlines()]
            in_file = [TrustedKey.parse(x[0]) for x in lines if x and not x[0].startswith("#")]
        except (OSError, ValueError) as error:
            raise OperationError(f"{problem}: {error}") from error
        if not in_file:
            raise OperationError(f"{problem}: the file is empty")
        found += in_file
    return found
