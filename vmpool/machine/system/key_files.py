"""Reads and replaces the files with the TLS keys and certificates of this machine's services.

A key and its certificate are two files, and a service cannot start if only one was replaced. New
keys are therefore first written to a journal in one atomic step, and `recover` completes an
interrupted replacement without a master.

The certificates of keys that QEMU's user could read are listed in REPLACED. The machine reports
them once all its services have had time to load their new keys, and the masters revoke them when
every machine has reported (ADR 72).
"""

import contextlib
import os
import time
from pathlib import Path
from typing import Final

import msgspec
import structlog
from msgspec import Struct

from shared.process.files import fsync_path, write_atomically
from shared.tls.revocation_check import format_serials
from vmpool.machine.config.certificate_authority import revoked_serials, serial_of
from vmpool.machine.config.machine_files import DH_PARAMETERS, ETC, KEY_FILES, read_keys
from vmpool.machine.config.plan import Machine, Plan
from vmpool.machine.config.service_keys import (
    MASTER_SERVICES,
    KeyPair,
    Service,
    ServiceKeys,
    has_service_keys,
)

JOURNAL: Final = ETC / "keys.new.json"
REPLACED: Final = ETC / "replaced-serials"
# Services reload their certificates within 10 s, and a master may take 20 s to restart.
RELOAD_PERIOD_S: Final = 30.0
# Keeps a request below the masters' size limit. The rest is reported with the next request.
REPORTED_SERIALS_MAX: Final = 500

log = structlog.get_logger(__name__)


class _Journal(Struct):
    keys: dict[Service, KeyPair]
    replaced: list[int]


class KeyFiles:
    """The key files below `root`. Methods that write raise OSError."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._in_use_at: float | None = None

    def recover(self) -> ServiceKeys:
        """Complete an interrupted replacement, and return the intact key pairs.

        A damaged journal is logged and deleted. A machine that has no per-service keys yet gets a
        copy of the agent's key pair for its machine service, if that service has none.
        """
        journal = self._root / JOURNAL
        if journal.exists():
            try:
                self._apply(msgspec.json.decode(journal.read_bytes(), type=_Journal))
            except msgspec.MsgspecError as error:  # Pairs that are inconsistent are renewed.
                log.warning("machine.key_journal_damaged", why=str(error))
            journal.unlink()
        installed = read_keys(self._root)
        if (
            Service.MACHINE not in installed
            and Service.AGENT in installed
            and not has_service_keys(installed)
        ):
            # After an update, until an updated master has signed the machine's new keys.
            self._write(Service.MACHINE, installed[Service.AGENT])
            return read_keys(self._root)
        return installed

    def replace(self, keys: ServiceKeys, machine: Machine) -> None:
        """Install new keys and certificates in a crash-safe step.

        When a shared key is replaced, the older certificates in `machine.serials` are recorded for
        revocation. The keys count as in use only after another `mark_configured`.
        """
        replaced = self._replaced_serials()
        if has_service_keys(keys) and not has_service_keys(read_keys(self._root)):
            replaced |= {*machine.serials} - {serial_of(x.certificate) for x in keys.values()}
        journal = _Journal(dict(keys), sorted(replaced))
        self._in_use_at = None
        write_atomically(self._root / JOURNAL, msgspec.json.encode(journal), mode=0o600)
        fsync_path(self._root / ETC)
        self.recover()

    def mark_configured(self) -> None:
        """Record that all services are configured with the current key files.

        This starts the RELOAD_PERIOD_S after which `unreported_serials` considers the keys to be in
        use. Further calls have no effect until the next `replace`.
        """
        if self._in_use_at is None:
            self._in_use_at = time.monotonic() + RELOAD_PERIOD_S

    def unreported_serials(self, installed: ServiceKeys, machine: Machine) -> list[int] | None:
        """Return the serial numbers of the replaced certificates that the plan does not list yet.

        The result has at most REPORTED_SERIALS_MAX entries. It is None while a service may still
        use a shared or replaced key.
        """
        is_in_use = self._in_use_at is not None and time.monotonic() >= self._in_use_at
        if not (is_in_use and has_service_keys(installed)):
            return None
        unreported = (self._replaced_serials() & {*machine.serials}) - {*machine.replaced_serials}
        return sorted(unreported)[:REPORTED_SERIALS_MAX]

    def set_permissions(self, plan: Plan) -> None:
        """Set the permissions of the agent's key and of QEMU's revocation list.

        The master and the nats-server of version 0.1.0 use the agent's key. They can read it until
        the replaced certificates are revoked, so that an update can be rolled back.
        """
        is_retired = has_service_keys(
            read_keys(self._root)
        ) and self._replaced_serials() <= revoked_serials(plan.revocations)
        ((_, key),) = KEY_FILES[Service.AGENT]
        with contextlib.suppress(FileNotFoundError):
            (self._root / key).chmod(0o600 if is_retired else 0o640)
            (self._root / DH_PARAMETERS).with_name("ca-crl.pem").chmod(0o644)

    def _replaced_serials(self) -> set[int]:
        file = self._root / REPLACED
        words = file.read_bytes().split() if file.exists() else []
        return {int(word) for word in words if word.isdigit()}

    def _apply(self, journal: _Journal) -> None:
        if journal.replaced:
            serials = format_serials(journal.replaced)
            write_atomically(self._root / REPLACED, serials, mode=0o600)
        for service, pair in journal.keys.items():
            self._write(service, pair)

    def _write(self, service: Service, pair: KeyPair) -> None:
        for certificate, key in KEY_FILES[service]:
            (self._root / key).parent.mkdir(parents=True, exist_ok=True)
            key_mode, group = self._access(service)
            # The certificate is last, because services reload both files when it changes.
            files = ((key, pair.key, key_mode), (certificate, pair.certificate, 0o644))
            for path, text, mode in files:
                write_atomically(self._root / path, text.encode(), mode=mode)
                os.chown(self._root / path, -1, group)
                fsync_path((self._root / path).parent)

    def _access(self, service: Service) -> tuple[int, int]:
        """Return the mode and the group ID of a service's key file; -1 keeps the group."""
        if service is Service.QEMU:
            # deploy/install.sh has given this file to QEMU's group, whose name varies.
            template = self._root / DH_PARAMETERS
            return 0o640, template.stat().st_gid if template.exists() else -1
        if service in MASTER_SERVICES or service is Service.AGENT:
            return 0o640, (self._root / ETC).stat().st_gid
        return 0o600, -1
