"""Reads and replaces the files with the TLS keys and certificates of this machine's services.

A key and its certificate are two files, and a service cannot start if only one was replaced. New
keys are therefore first written to a journal in one atomic step, and `recover` completes an
interrupted replacement without a master.
"""

from pathlib import Path
from typing import Final

import msgspec
import structlog

from shared.process.files import write_atomically
from vmpool.machine.config.machine_files import DH_PARAMETERS, ETC, KEY_FILES, read_keys
from vmpool.machine.config.service_keys import (
    MASTER_SERVICES,
    KeyPair,
    Service,
    ServiceKeys,
)

JOURNAL: Final = ETC / "keys.new.json"

log = structlog.get_logger(__name__)


class KeyFiles:
    """The key files below `root`. Methods that write raise OSError."""

    def __init__(self, root: Path) -> None:
        self._root = root

    def recover(self) -> ServiceKeys:
        """Complete an interrupted replacement, and return the intact key pairs.

        A damaged journal is logged and deleted.
        """
        journal = self._root / JOURNAL
        if journal.exists():
            try:
                self._apply(msgspec.json.decode(journal.read_bytes(), type=dict[Service, KeyPair]))
            except msgspec.MsgspecError as error:  # Pairs that are inconsistent are renewed.
                log.warning("machine.key_journal_damaged", why=str(error))
            journal.unlink()
        return read_keys(self._root)

    def replace(self, keys: ServiceKeys) -> None:
        """Install new keys and certificates in a crash-safe step."""
        write_atomically(self._root / JOURNAL, msgspec.json.encode(dict(keys)), mode=0o600)
        self.recover()

    def _apply(self, keys: ServiceKeys) -> None:
        for service, pair in keys.items():
            self._write(service, pair)

    def _write(self, service: Service, pair: KeyPair) -> None:
        for certificate, key in KEY_FILES[service]:
            (self._root / key).parent.mkdir(parents=True, exist_ok=True)
            key_mode, group = self._access(service)
            # The certificate is last, because services reload both files when it changes.
            files = ((key, pair.key, key_mode), (certificate, pair.certificate, 0o644))
            for path, text, mode in files:
                write_atomically(self._root / path, text.encode(), mode=mode, owner=(-1, group))

    def _access(self, service: Service) -> tuple[int, int]:
        """Return the mode and the group ID of a service's key file; -1 keeps the group."""
        if service is Service.QEMU:
            # deploy/install.sh has given this file to QEMU's group, whose name varies.
            template = self._root / DH_PARAMETERS
            return 0o640, template.stat().st_gid if template.exists() else -1
        if service in MASTER_SERVICES:
            return 0o640, (self._root / ETC).stat().st_gid
        return 0o600, -1
