"""`vmpool support-bundle`: collects diagnostic data in one archive, without secrets."""

import json
import platform
import subprocess
import tarfile
import time
from collections.abc import Callable, Iterable, Iterator
from io import BytesIO
from pathlib import Path
from typing import Annotated, Any, Final

import typer

from shared.process.programs import run_program
from shared.protocol.requests.diagnostics import LOGS_BYTES_MAX, SERVICES
from vmpool.cli.log.history import newest_events
from vmpool.cli.log.redaction import FILE_BYTES_MAX, Redactor, is_secret_file
from vmpool.client.errors import ClientError, wrap_os_error
from vmpool.client.options import JsonFlag, options_of, pool_session
from vmpool.client.output.render import Terminal
from vmpool.client.output.sizes import format_size
from vmpool.client.pool_client import PoolClient
from vmpool.client.settings import MACHINE_DIRECTORY, data_directory

EVENTS_MAX: Final = 2_000
LOG_BYTES_MAX: Final = 4 << 20
COMMAND_TIMEOUT_S: Final = 30.0
CONFIG_SUFFIXES: Final = (".toml", ".json", ".conf")
CLASSES: Final = (
    *("pool", "host", "host_metrics", "VM", "VM_metrics", "VM_guest_metrics", "task", "message"),
    *("SR", "PBD", "VDI", "VBD", "network", "PIF", "VIF"),
)
VERSION_COMMANDS: Final = {
    "libvirt": ("libvirtd", "--version"),
    "qemu": ("qemu-system-x86_64", "--version"),
    "nats-server": ("nats-server", "--version"),
}
# The path of a file in the archive, and its text.
BundleFile = tuple[str, str]
OnlyLogsFlag = Annotated[
    bool,
    typer.Option(
        "--only-logs",
        help="Collect only the service logs, as in a log download through the API.",
    ),
]


def support_bundle(
    context: typer.Context,
    file: Annotated[
        Path | None,
        typer.Argument(metavar="FILE", help="Output file. Default: a timestamped name."),
    ] = None,
    *,
    only_logs: OnlyLogsFlag = False,
    only_machine: Annotated[
        bool, typer.Option("--only-machine", help="Omit the pool's state and events.")
    ] = False,
    as_json: JsonFlag = False,
) -> None:
    """Collect diagnostic data in an archive, without passwords and keys.

    The archive contains versions, configuration files, service logs, the findings of
    `vmpool doctor`, the pool's state and recent events.

    Run this command as root on a master or on the affected host.
    """
    target = file or Path(f"vmpool-support-{time.strftime('%Y%m%d-%H%M%SZ', time.gmtime())}.tar.gz")
    data = data_directory(options_of(context).data)
    directories = [
        directory for directory in dict.fromkeys((data, MACHINE_DIRECTORY)) if directory.is_dir()
    ]
    redactor, missing = Redactor(directories), list[str]()
    parts: dict[str, Callable[[], Iterator[BundleFile]]] = {
        "versions": lambda: _collect_versions(redactor),
        "configuration": lambda: _collect_configuration(directories, redactor),
        "logs": lambda: _collect_logs(directories, redactor),
        "doctor": lambda: _collect_findings(redactor),
        "pool": lambda: _collect_pool_state(context, redactor),
    }
    if only_machine:
        del parts["pool"]
    parts = {"logs": parts["logs"]} if only_logs else parts
    with wrap_os_error(f"cannot write {target}"):
        # Restrict access before writing any data. The user decides who may read the bundle.
        target.touch(mode=0o600)
        target.chmod(0o600)
        found = _collect_files(parts, redactor, missing)
        if only_logs or only_machine:
            _write_limited_archive(target, [*found], LOGS_BYTES_MAX)
        else:
            _write_archive(target, found)
    terminal = Terminal(is_json=as_json)
    terminal.print_json({"file": str(target), "bytes": target.stat().st_size, "missing": missing})
    terminal.print_text(f"{target}, {format_size(target.stat().st_size)}", "green")
    for line in missing:
        terminal.print_text(f"not included: {line}", "yellow")
    terminal.print_text(
        "Passwords, tokens and keys were removed. The bundle contains the names and addresses of "
        "hosts, VMs and users."
    )


def _collect_files(
    parts: dict[str, Callable[[], Iterator[BundleFile]]], redactor: Redactor, missing: list[str]
) -> Iterator[BundleFile]:
    """Yield the files of each part, and finally missing.txt, which lists the failed parts.

    A client, OS or subprocess error ends only the affected part. Its redacted message is also
    appended to `missing`.
    """
    for name, collect in parts.items():
        try:
            yield from collect()
        except (ClientError, OSError, subprocess.SubprocessError) as error:
            missing.append(f"{name}: {redactor.text(str(error))}")
    yield "missing.txt", "".join(f"{line}\n" for line in missing)


def _write_archive(target: Path, parts: Iterable[BundleFile]) -> None:
    with tarfile.open(target, "w:bz2" if target.suffix == ".bz2" else "w:gz") as archive:
        for path, text in parts:
            data = text.encode(errors="replace")
            entry = tarfile.TarInfo(f"vmpool-support/{path}")
            entry.size, entry.mtime = len(data), int(time.time())
            archive.addfile(entry, BytesIO(data))


def _write_limited_archive(target: Path, logs: list[BundleFile], bytes_max: int) -> None:
    """Write an archive of at most `bytes_max`, truncating long files to their ends if needed.

    The archive is rewritten with half the length limit per file until it fits.
    """
    _write_archive(target, logs)
    length = LOG_BYTES_MAX
    while target.stat().st_size > bytes_max:
        length //= 2
        _write_archive(target, [(path, _tail(text, length)) for path, text in logs])


def _tail(text: str, length: int) -> str:
    """Return a log of up to `length` characters unchanged, and otherwise only its end.

    The end consists of a notice, followed by the complete lines within the last `length`
    characters.
    """
    if len(text) <= length:
        return text
    lines = text[-length:].partition("\n")[2]
    return f"[only the last {format_size(length)}: the archive would be too large]\n{lines}"


def _collect_versions(redactor: Redactor) -> Iterator[BundleFile]:
    from shared.xenapi.product import PRODUCT

    found = {"vmpool": PRODUCT["vmpool"], "python": platform.python_version()}
    found["system"] = platform.platform()
    for name, argv in VERSION_COMMANDS.items():
        found[name] = _command_output(argv).strip()
    yield "versions.json", redactor.json(found)


def _command_output(argv: tuple[str, ...]) -> str:
    result = run_program(argv, timeout_s=COMMAND_TIMEOUT_S)
    return result.stdout or result.stderr


def _collect_configuration(directories: list[Path], redactor: Redactor) -> Iterator[BundleFile]:
    for directory in directories:
        for path in sorted(directory.rglob("*")):
            is_config = (
                path.suffix in CONFIG_SUFFIXES and path.is_file() and not is_secret_file(path)
            )
            if is_config and path.stat().st_size <= FILE_BYTES_MAX:
                yield (
                    f"configuration{path.absolute()}",
                    redactor.text(_read_end(path, FILE_BYTES_MAX)),
                )


def _collect_logs(directories: list[Path], redactor: Redactor) -> Iterator[BundleFile]:
    for unit in SERVICES:
        argv = ("journalctl", "--no-pager", "--lines=20000", "--output=short-iso", "--unit", unit)
        yield f"logs/{unit}.journal", redactor.text(_command_output(argv)[-LOG_BYTES_MAX:])
    for directory in (Path("/var/log/vmpool"), *(parent / "logs" for parent in directories)):
        for path in sorted(directory.glob("*.log")):
            yield f"logs{path.absolute()}", redactor.text(_read_end(path, LOG_BYTES_MAX))


def _read_end(path: Path, bytes_max: int) -> str:
    """Return the last `bytes_max` of a file. If it is unreadable, warn and return the reason."""
    try:
        with path.open("rb") as file:
            file.seek(max(0, path.stat().st_size - bytes_max))
            return file.read(bytes_max).decode(errors="replace")
    except OSError as error:
        Terminal().print_note(f"not included: {path}: {error.strerror}", "yellow")
        return f"[this file could not be read: {error.strerror}]\n"


def _collect_findings(redactor: Redactor) -> Iterator[BundleFile]:
    from dataclasses import asdict

    from vmpool.machine.doctor.examination import examine

    yield "doctor.json", redactor.json([asdict(finding) for finding in examine()])


def _collect_pool_state(context: typer.Context, redactor: Redactor) -> Iterator[BundleFile]:
    with pool_session(context) as client:
        yield "pool/masters.json", redactor.json(client.call("pool.get_masters"))
        for name in CLASSES:
            records = client.call(f"{name}.get_all_records")
            yield f"pool/{name}.json", redactor.json(records)
        yield "pool/events.json", redactor.json(_events(client, redactor))


def _events(client: PoolClient, redactor: Redactor) -> list[Any]:
    """Return the newest EVENTS_MAX events of the log, with their JSON `detail` parsed.

    If the detail contains a secret, the event's `text` is cleared. The caller must still redact the
    detail.
    """
    found = []
    for event in newest_events(client, {}, limit=EVENTS_MAX, include_bookkeeping=True):
        event.pop("message", None)  # It can contain the old value of a secret.
        detail = json.loads(event["detail"])
        # The event's sentence could contain the secret without a key that identifies it.
        has_no_secret = redactor.json(detail) == json.dumps(detail, indent=1)
        found.append({**event, "detail": detail, "text": event["text"] if has_no_secret else ""})
    return found
