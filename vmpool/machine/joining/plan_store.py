"""Stores this machine's plan and join tokens in files that only root can read.

Every change holds the same file lock, so the CLI and the machine service cannot overwrite each
other's changes.
"""

import fcntl
import hashlib
import secrets
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from shared.process.files import remove_durably
from shared.protocol.password_file import read_password_file
from vmpool.machine.config.certificate_authority import longer_crl
from vmpool.machine.config.machine_files import ETC, NEW_PLAN, Identity, write_private
from vmpool.machine.config.plan import DeployError, Machine, Plan, merge, parse_plan

PLAN: Final = ETC / "plan.json"
TOKENS: Final = ETC / "tokens.json"
LOCK: Final = ETC / "plan.lock"
REVOCATION_PROOF: Final = ETC / "revocation.pem"
TOKEN_LIFETIME_S: Final = 3_600


class PlanStore:
    """The plan and the join tokens in etc/vmpool below `root`."""

    def __init__(self, root: Path = Path("/")) -> None:
        self._root = root
        self._unsaved_password = ""

    @property
    def exists(self) -> bool:
        """Whether this machine is in a pool."""
        return (self._root / PLAN).exists() or (self._root / NEW_PLAN).exists()

    def changed_at_ns(self) -> int:
        """Return the modification time of the plan's directory, in nanoseconds.

        It changes whenever the plan or any other file in the directory is replaced.
        """
        return (self._root / PLAN).parent.stat().st_mtime_ns

    def read(self) -> Plan:
        """Return the stored plan.

        If the installation has left a plan in NEW_PLAN, that is first merged into the stored plan
        or replaces it, and the file is deleted.

        Raises:
            DeployError: this machine is not in a pool, or the plan is unreadable.
        """
        return self.change(lambda plan: plan)

    def change(self, change: Callable[[Plan], Plan]) -> Plan:
        """Apply a function to the plan under the lock, store the result, and return it.

        A plan in NEW_PLAN is adopted first, as in `read`. The file is not rewritten if the plan is
        unchanged.

        Raises:
            DeployError: the function rejects the change, the plan is invalid, or this machine is
                not in a pool.
        """
        with self._locked():
            return self._change(change)

    def adopt_root_password(self) -> None:
        """Copy root's password from a master's password file into the plan.

        An administrator changes the password in that file. The machine service logs in with the
        plan's copy, and a new master receives it. If the plan cannot be written, as on a full disk,
        this object returns the new password nevertheless, and stores it as soon as it can.
        """
        try:
            _, password = read_password_file("root", self._root / ETC / "password").accounts["root"]
        except OSError, KeyError:
            return
        self._unsaved_password = password
        self.read()

    def merge_from_master(self, theirs: Plan) -> Plan:
        """Update the stored plan with a plan from a master, and return the result.

        A master merges the two plans, but ignores a plan without secrets. A host replaces its
        stored plan, but never reverts to an older CA certificate.
        """

        def merged(mine: Plan) -> Plan:
            if not mine.has_secrets:
                # A master that was off may not have the renewed CA certificate yet.
                authority = theirs.authority.with_renewal(mine.authority.certificate)
                if authority == theirs.authority:
                    return theirs
                revocations = longer_crl(mine.revocations, theirs.revocations)
                for_libvirt = longer_crl(mine.libvirt_revocations, theirs.libvirt_revocations)
                return replace(
                    theirs,
                    authority=authority,
                    revocations=revocations,
                    libvirt_revocations=for_libvirt,
                )
            return merge(mine, theirs) if theirs.has_secrets else mine  # Ignore a host's view.

        return self.change(merged)

    def own_machine(self, plan: Plan) -> Machine | None:
        """Return the plan's member that has this machine's keys, or None if there is none."""
        return plan.member_by_host_key(Identity.load(self._root).host.public)

    def revocation_proof(self) -> bytes:
        """Return the stored CRL that revokes this machine (revocation.py), or b"" if there is none."""
        try:
            return (self._root / REVOCATION_PROOF).read_bytes()
        except FileNotFoundError:
            return b""

    def store_revocation_proof(self, crl: bytes) -> None:
        """Store the CRL for `revocation_proof`."""
        with self._locked():
            write_private(self._root / REVOCATION_PROOF, crl)

    def new_token(self, creator: str = "") -> str:
        """Create and store the secret of a single-use join token that is valid for one hour.

        `creator` is the leader's description of the user who requested it, and "" for root.
        """
        secret = secrets.token_urlsafe(24)
        key = f"{_digest(secret)} {creator}" if creator else _digest(secret)
        with self._locked():
            tokens = self._tokens() | {key: time.time() + TOKEN_LIFETIME_S}
            self._write(TOKENS, tokens)
        return secret

    def creator_of(self, secret: str) -> str:
        """Return the creator of an unused token; "" for root and for used or unknown tokens."""
        with self._locked():
            return _find_token_key(secret, self._tokens()).partition(" ")[2]

    def is_valid(self, secret: str, *, by: str) -> bool:
        """Return whether an unexpired token is unused, or was used with the public key `by`."""
        with self._locked():
            tokens = self._tokens()
            return _find_token_key(secret, tokens) in tokens or _digest(f"{secret} {by}") in tokens

    def redeem(self, secret: str, change: Callable[[Plan], Plan], *, by: str = "") -> Plan:
        """Consume a token, apply `change` to the plan, and store and return the result.

        If the public key `by` is given, the machine with that key may use the token again until it
        expires.

        Raises:
            DeployError: the token is invalid, or the change is rejected. The token is not consumed.
        """
        with self._locked():
            tokens = self._tokens()
            used = _digest(f"{secret} {by}")
            expires_at = tokens.pop(_find_token_key(secret, tokens), None) or (
                tokens.get(used) if by else None
            )
            if expires_at is None:
                raise DeployError(
                    "the token is unknown, used, or older than an hour: create another with "
                    "`vmpool pool token` on a master"
                )
            plan = self._change(change)
            self._write(TOKENS, tokens | ({used: expires_at} if by else {}))
            return plan

    def _change(self, change: Callable[[Plan], Plan]) -> Plan:
        stored, new = self._read_plan(PLAN), self._read_plan(NEW_PLAN)
        current = merge(new, stored) if new and stored and new.authority.key else new or stored
        if current is None:
            raise DeployError(
                "this machine is not in a pool: create one with `vmpool pool init`, or join one "
                "with `vmpool pool join TOKEN`"
            )
        is_current_stored = current == stored
        if self._unsaved_password and current.has_secrets:
            current = replace(current, password=self._unsaved_password)
        changed = change(current)
        try:
            if changed != stored:
                self._write(PLAN, changed)
            self._unsaved_password = ""
        except OSError:
            if changed != current or not is_current_stored:
                raise
        remove_durably(self._root / NEW_PLAN)
        return changed

    def _read_plan(self, file: Path) -> Plan | None:
        try:
            return parse_plan((self._root / file).read_bytes())
        except FileNotFoundError:
            return None
        except DeployError as error:
            raise DeployError(f"/{file}: {error}") from error

    def _tokens(self) -> dict[str, float]:
        """Return the expiry times (Unix time) of the unexpired tokens, by key (`_find_token_key`)."""
        try:
            stored = msgspec.json.decode((self._root / TOKENS).read_bytes(), type=dict[str, float])
        except FileNotFoundError:
            return {}
        now = time.time()
        # Setting the clock back must not extend a token's lifetime.
        return {
            digest: end for digest, end in stored.items() if now < end <= now + TOKEN_LIFETIME_S
        }

    def _write(self, file: Path, value: object) -> None:
        write_private(self._root / file, msgspec.json.format(msgspec.json.encode(value)))

    @contextmanager
    def _locked(self) -> Iterator[None]:
        file = self._root / LOCK
        file.parent.mkdir(parents=True, exist_ok=True)
        with file.open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            yield


def _find_token_key(secret: str, tokens: dict[str, float]) -> str:
    """Return the key in `tokens` of the unused token with this secret, or "" if there is none.

    The key is the secret's digest, followed by a space and the creator unless that is root.
    """
    digest = _digest(secret)
    return next((key for key in tokens if key.partition(" ")[0] == digest), "")


def _digest(secret: str) -> str:
    return hashlib.sha256(secret.encode()).hexdigest()
