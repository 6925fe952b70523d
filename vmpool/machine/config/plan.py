"""The plan of a pool: its machines, their public keys, and the masters' shared secrets.

The plan cannot be part of the event log, because a machine can read the event log only after
nats-server has been configured with the machine's keys.

The first three machines (or only the first) run a nats-server and a master. All machines except
tiebreakers run guests. When a master is removed permanently, a host is promoted in its place.

Each master stores the plan, and merges the other masters' changes into it (`merge`). Machines and
event consumers are only ever added, and a revoked one stays revoked, so the order in which the
masters receive changes does not matter.
"""

import hmac
import re
import secrets
import time
import uuid
from collections.abc import Iterable
from datetime import datetime
from typing import Final

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from pool_master.shell.sessions.credentials import consumer_token, consumer_user
from shared.backup.recovery_key import RecoveryKey
from shared.limits.names import is_share
from shared.messaging.nkeys import is_public_key
from shared.protocol.version import earlier_build_error
from shared.storage.drivers.directory import mount_point_of
from vmpool.machine.config.certificate_authority import Authority, longer_crl, revoked_serials
from vmpool.machine.config.nats_config import MASTER, SERVER

MASTERS: Final = 3
# Increase this when the previous version would misread the plan. Every version must read all
# formats from FIRST_PLAN_FORMAT on, which version 0.2.0 writes. deploy/package/preinst checks it too.
PLAN_FORMAT: Final = 4
FIRST_PLAN_FORMAT: Final = 4
NAME_PATTERN: Final = re.compile(r"[a-zA-Z0-9]([a-zA-Z0-9.-]{0,61}[a-zA-Z0-9])?")
SHARED_PATH_PATTERN: Final = re.compile(r"(/[\w+.-]+)+")
ADDRESS_PATTERN: Final = re.compile(r"[a-zA-Z0-9.-]+")
WORD_PATTERN: Final = re.compile(r"[a-zA-Z0-9_-]+")
# The suffix of the placeholder address of a machine whose address belongs to another machine. No
# such name exists (RFC 2606).
NO_ADDRESS_SUFFIX: Final = ".invalid"
EARLIER_ADDRESSES_MAX: Final = 16
DAY_S: Final = 86_400
PROBLEM_LENGTH_MAX: Final = 2_000
# The rate limit for a host's address changes. A host polls the masters once a minute.
ADDRESS_CHANGE_INTERVAL_S_MIN: Final = 50.0
# Seed of derived IDs: do not reword.
_CONSUMER_KEY_SEED: Final = "consumer secret"
# Seed of derived IDs: do not reword.
_MEMBERSHIP_SEED: Final = "membership"


class DeployError(ValueError):
    """A machine cannot be set up, joined or changed as requested. The message gives the reason."""


class Revoked(DeployError):
    """The pool has revoked this machine's keys."""


def _new_password() -> str:
    # Begins with a letter: nats-server would parse digits as a number.
    return f"p{secrets.token_hex(16)}"


class Machine(Struct, kw_only=True):
    """One machine in the plan. The field names are part of the stored format.

    Attributes:
        name: the host name.
        address: the IPv4 address or DNS name at which the machine is reached.
        earlier_addresses: the most recent previous addresses, oldest first.
        moves: the number of address changes.
        moved_at_s: the Unix time at which the host last reported a new address.
        user: the name of the host's NATS user and account.
        host_key: the public NATS key of the agent.
        master_key: the public NATS key of the master.
        serials: the serial numbers of all certificates that were issued to the machine.
        is_added: whether the machine's host has been created in the pool.
        is_host: False for a tiebreaker. It runs no guests, but has a master and a replica of the
            event log, so that a pool of two hosts survives the loss of either one.
        is_namesake: whether a former master had the same name, so that `Plan.leading` must identify
            this machine by its UUID.
        qemu_serials: QEMU's own certificates.
        nats_keys: the fingerprints of the keys of its nats-server.
        replaced_at_s: the Unix time at which a restore or a recovery replaced this master, or 0.
    """

    name: str
    address: str
    earlier_addresses: list[str] = []
    moves: int = 0
    moved_at_s: float = 0.0
    uuid: str = msgspec.field(default_factory=lambda: str(uuid.uuid4()))
    user: str = ""
    host_key: str = ""
    master_key: str = ""
    serials: list[int] = []
    is_revoked: bool = False
    is_added: bool = False
    is_host: bool = True
    is_namesake: bool = False
    qemu_serials: list[int] = []
    nats_keys: list[str] = []
    replaced_at_s: float = 0.0

    def __post_init__(self) -> None:
        """Validate the fields that are used in paths, in addresses and in nats.conf.

        An empty `user` is set to "host-UUID".

        Raises:
            DeployError: a field contains characters that could be misinterpreted there.
        """
        if not NAME_PATTERN.fullmatch(self.name) or not ADDRESS_PATTERN.fullmatch(self.address):
            raise DeployError(
                f"invalid machine {self.name}={self.address}: its name and address may contain "
                "only letters, digits, dots and hyphens, as in n1=10.0.0.1. IPv6 addresses are "
                "not supported"
            )
        if not all(is_public_key(key) for key in (self.host_key, self.master_key) if key):
            raise DeployError(f"{self.name}: its keys are not NATS public keys")
        self.user = self.user or f"host-{self.uuid}"
        if not all(map(WORD_PATTERN.fullmatch, (self.uuid, self.user))):
            raise DeployError(
                f"{self.name}: its UUID and user may contain only letters, digits, hyphens "
                "and underscores"
            )

    @property
    def master_id(self) -> str:
        """The name or UUID that identifies this machine in `Plan.leading`."""
        return self.uuid if self.is_namesake else self.name


class Membership(Struct, frozen=True, kw_only=True):
    """A machine's entry in the plan, and the UUIDs of the masters, on a day since 1970."""

    machine: Machine
    masters: list[str]
    day: int


class Installation(Struct, frozen=True, kw_only=True):
    """A request that some machines install a version, as one step of a rolling update.

    Attributes:
        number: a sequence number. The request with the highest number is the current one.
        machines: the UUIDs of the machines; empty if no installation is requested.
        version: the version to install, or a `PatchStep`.
        packages: space-separated SYSTEM=DIGEST pairs, of which each machine selects its own, or the
            ID of a patch run.
        until_s: the Unix time after which no machine begins the installation; 0 if the request was
            withdrawn. An installation that has begun continues.
        errors: the reason why the installation has failed or has not begun, by the UUID of the
            machine. A machine reports it only when no installation is running there.
    """

    number: int = 0
    machines: tuple[str, ...] = ()
    version: str = ""
    packages: str = ""
    until_s: float = 0.0
    errors: dict[str, str] = {}

    def is_active(self, now_s: float) -> bool:
        """Return whether the request is neither withdrawn nor expired at a Unix time."""
        return bool(self.machines) and now_s <= self.until_s


class Plan(Struct, kw_only=True):
    """The machines and secrets of one pool. The field names are part of the stored format.

    Attributes:
        leading: the `master_id` of each machine that runs a nats-server and a master, oldest first.
            It includes revoked machines, and is unrelated to the elected leader.
        masters: the target number of masters. Joining machines become masters until it is reached.
        arbiter: the name of the machine that runs a second, vote-only nats-server until the event
            log is replicated to all masters; otherwise "".
        shared_directory: a directory that all machines share; "" if each has only local storage.
        share: the NFS share (SERVER:/PATH) that each machine mounts at `shared_directory`; "" if
            the administrator mounts the directory.
        earlier_storage: the previously shared directories or shares, with "" for none.
        relocated_directories: the earlier values of `shared_directory` whose content has moved.
        machines: all machines that have ever joined, including revoked ones.
        password: the password of the API user root.
        revocations: the certificate revocation list (CRL), as PEM.
        libvirt_revocations: a CRL that also lists QEMU's certificates, which libvirt would
            otherwise accept.
        installation: the current step of a rolling update.
        consumers: the UUIDs of the event consumers that the nats-servers accept, sorted.
        revoked_consumers: the UUIDs of all former event consumers, sorted.
        recovery_key: the key of the pool backups in the backup stores.
        membership: in a host's view, its `membership_proof`.
    """

    pool: str
    authority: Authority
    format: int = PLAN_FORMAT
    leading: list[str] = []
    masters: int = 1
    arbiter: str = ""
    shared_directory: str = ""
    share: str = ""
    earlier_storage: list[str] = []
    relocated_directories: list[str] = []
    machines: list[Machine] = []
    password: str = ""
    nats_passwords: dict[str, str] = {}
    revocations: str = ""
    libvirt_revocations: str = ""
    installation: Installation = Installation()
    consumers: list[str] = []
    revoked_consumers: list[str] = []
    recovery_key: RecoveryKey = RecoveryKey()
    membership: str = ""

    @property
    def members(self) -> list[Machine]:
        """The machines that are not revoked."""
        return [machine for machine in self.machines if not machine.is_revoked]

    @property
    def master_machines(self) -> list[Machine]:
        """The members that run a master and a nats-server."""
        return [machine for machine in self.members if self.is_master(machine)]

    @property
    def abandoned_addresses(self) -> set[str]:
        """The earlier addresses of masters that no master uses now."""
        earlier = {address for each in self.master_machines for address in each.earlier_addresses}
        return earlier - {each.address for each in self.master_machines}

    @property
    def lacks_masters(self) -> bool:
        """Whether the pool has too few masters, so that the next machine to join becomes one."""
        return len(self.master_machines) < self.masters

    @property
    def replicas(self) -> int:
        """The number of replicas of the event log in NATS, which is 3 or 1.

        It is 3 once the pool has had three masters and no longer has an arbiter. It is never 2,
        because two replicas lose their quorum when either one fails.
        """
        return MASTERS if len(self.leading) >= MASTERS and not self.arbiter else 1

    @property
    def machine_secret(self) -> str:
        """The secret that identifies root on a master's machine; "" in a host's view of the plan."""
        # The master's user can read the NATS passwords, but not the CA's key.
        key = self.authority.key.encode()
        return hmac.new(key, b"machine secret", "sha256").hexdigest() if key else ""

    @property
    def consumer_secret(self) -> str:
        """The secret from which the masters derive the tokens of event consumers."""
        key = self.nats_passwords.get(SERVER, "").encode()
        return hmac.new(key, _CONSUMER_KEY_SEED.encode(), "sha256").hexdigest() if key else ""

    @property
    def has_secrets(self) -> bool:
        """Whether this is a master's complete plan. A host's view of the plan has no secrets."""
        return self.authority.key != ""

    @property
    def has_event_log(self) -> bool:
        """Whether the pool has an event log, which is certain once a host has been added."""
        return any(machine.is_added for machine in self.machines)

    @property
    def route_keys(self) -> list[str]:
        """The only keys that nats-servers accept on routes; empty while not all of them are known."""
        is_known = all(each.nats_keys for each in self.master_machines)
        return [key for each in self.master_machines for key in each.nats_keys] if is_known else []

    def is_master(self, machine: Machine) -> bool:
        """Return whether the machine is, or was until its revocation, one of the masters."""
        return machine.master_id in self.leading

    def member_by_host_key(self, host_key: str) -> Machine | None:
        """Return the member whose agent has this public key; None if it is unknown or revoked."""
        return next((each for each in self.members if each.host_key == host_key), None)

    def member(self, name: str) -> Machine | None:
        """Return the member with this name or UUID; None if it is unknown or revoked."""
        return next((each for each in self.members if name in {each.name, each.uuid}), None)

    @property
    def logins(self) -> dict[str, list[str]]:
        """The public keys or passwords that nats-server accepts, by NATS user."""
        found = {each.user: _non_empty(each.host_key) for each in self.members}
        found[MASTER] = _non_empty(*(machine.master_key for machine in self.master_machines))
        return found | self.consumer_logins | {SERVER: [self.nats_passwords[SERVER]]}

    @property
    def host_users(self) -> dict[str, str]:
        """The UUIDs of the members that run guests, by NATS user."""
        return {each.user: each.uuid for each in self.members if each.is_host}

    @property
    def consumer_logins(self) -> dict[str, list[str]]:
        """The passwords of the event consumers, by NATS user."""
        secret = self.consumer_secret
        return {consumer_user(each): [consumer_token(each, secret)] for each in self.consumers}


def _non_empty(*logins: str) -> list[str]:
    return [login for login in logins if login]


class _PlanHeader(Struct):
    """The fields that a plan of any format has. The earliest plans state no format."""

    pool: str
    format: int = 0


def parse_plan(data: bytes) -> Plan:
    """Decode a plan from JSON.

    Raises:
        DeployError: the data is not a valid plan, or has an unsupported format version.
    """
    try:
        check_format(msgspec.json.decode(data, type=_PlanHeader))
        return msgspec.json.decode(data, type=Plan)
    except msgspec.MsgspecError as error:
        raise DeployError(f"invalid plan: {error}") from error


def check_format(plan: Plan | _PlanHeader) -> None:
    """Check that this version supports the plan's format.

    Raises:
        DeployError: the format is newer than PLAN_FORMAT, or older than FIRST_PLAN_FORMAT.
    """
    if plan.format > PLAN_FORMAT:
        raise DeployError(
            f"the plan of {plan.pool} was written by a newer version of vmpool: update this machine"
        )
    if plan.format < FIRST_PLAN_FORMAT:
        raise DeployError(earlier_build_error(f"the plan of pool {plan.pool}"))


def new_plan(pool: str, masters: int) -> Plan:
    """Return the plan of a new pool named `pool`, with a new CA and passwords but no machines.

    `masters` is the number of masters that the pool is meant to have.
    """
    plan = Plan(
        pool=pool,
        masters=masters,
        authority=Authority.create(pool),
        password=secrets.token_urlsafe(18),
        nats_passwords={SERVER: _new_password()},
    )
    return with_revocations(plan)


def with_shared_storage(plan: Plan, location: str) -> Plan:
    """Return the plan with shared storage at `location`.

    `location` is an absolute path or an NFS share (SERVER:/PATH). "" leaves the plan unchanged.

    Raises:
        DeployError: `location` has neither form.
    """
    if is_share(location):
        return replace(plan, shared_directory=mount_point_of(location), share=location)
    if location and not SHARED_PATH_PATTERN.fullmatch(location):
        raise DeployError(
            f"invalid shared storage {location}: specify an absolute path, or an NFS share as "
            "SERVER:/PATH"
        )
    return replace(plan, shared_directory=location, share="") if location else plan


def with_changed_storage(plan: Plan, location: str) -> Plan:
    """Return the plan with its shared storage changed, recording the previous location.

    The plan is unchanged if `location` is the current one. "" does not remove the shared storage.

    Raises:
        DeployError: `location` is neither "", an absolute path nor an NFS share.
    """
    before = plan.share or plan.shared_directory
    if location == before:
        return plan
    return replace(
        with_shared_storage(plan, location), earlier_storage=[*plan.earlier_storage, before]
    )


def with_relocated_storage(plan: Plan, directory: str, location: str) -> Plan:
    """Return the plan after its shared `directory` has moved to `location` with all its content."""
    if plan.shared_directory != directory:
        return plan
    changed = with_changed_storage(plan, location)
    relocated = [
        x for x in (*plan.relocated_directories, directory) if x != changed.shared_directory
    ]
    return replace(changed, relocated_directories=relocated)


def admit(plan: Plan, machine: Machine) -> Plan:
    """Return the plan with a new machine, which becomes a master if the pool has too few.

    Raises:
        DeployError: another member has the same name or address, or the machine is a tiebreaker and
            the pool needs no further master.
    """
    if not (machine.is_host or plan.lacks_masters):
        raise DeployError(
            f"the pool already has all its {plan.masters} masters: this machine can join only as "
            "a host that runs guests"
        )
    if plan.member(machine.name):
        raise DeployError(
            f"the pool has a machine named {machine.name} already: choose another name with "
            "--name. If this is the same machine after a reinstallation, first run `vmpool host "
            f"remove {machine.name} --dead reinstalled` on another machine"
        )
    taken = {name for each in plan.members for name in (each.name, each.address)}
    if taken & {machine.name, machine.address}:
        # The new machine's certificate would also be valid for the other machine.
        raise DeployError(f"another machine of the pool already uses {machine.address}")
    if plan.lacks_masters:
        leading = [*plan.leading, machine.name]
        return replace(plan, machines=[*plan.machines, machine], leading=leading)
    machine = replace(machine, is_namesake=machine.name in plan.leading)
    return replace(plan, machines=[*plan.machines, machine])


def with_reported_address(plan: Plan, uuid: str, address: str, now_s: float) -> Plan:
    """Return the plan with the new address that a host has reported, subject to a rate limit.

    The report is ignored if the host reported an address less than ADDRESS_CHANGE_INTERVAL_S_MIN
    before `now_s` (Unix time), unless it has only a placeholder address. Otherwise an attacker with
    the host's key could alternate between two addresses, and make all masters rewrite their files
    endlessly.

    A report from a non-member is ignored too. If another member has the address, the host gets a
    placeholder address instead.
    """
    machine = plan.member(uuid)
    if machine is None or (
        0 <= now_s - machine.moved_at_s < ADDRESS_CHANGE_INTERVAL_S_MIN
        and not machine.address.endswith(NO_ADDRESS_SUFFIX)
    ):
        return plan
    machines = [
        replace(each, moved_at_s=now_s) if each is machine else each for each in plan.machines
    ]
    return with_member_address(replace(plan, machines=machines), uuid, address)


def with_member_address(plan: Plan, uuid: str, address: str, *, is_certain: bool = False) -> Plan:
    """Return the plan with the address of the member `uuid` changed to `address`.

    The plan may assign that address to another member, for example after a DHCP server has
    reassigned all addresses. If the new address `is_certain`, the other member gets a placeholder
    address (NO_ADDRESS_SUFFIX) until it reports a new address. Otherwise this member gets the
    placeholder, which frees its previous address. The plan is unchanged if `uuid` is not a member.
    """
    machine = plan.member(uuid)
    if machine is None:
        return plan  # The machine has just been revoked.
    others = [each for each in plan.members if each is not machine]
    holder = next((each for each in others if address in {each.name, each.address}), None)
    if holder and is_certain:
        plan = _record_address(plan, holder, f"{holder.name}{NO_ADDRESS_SUFFIX}")
    return _record_address(
        plan, machine, address if is_certain or not holder else f"{machine.name}{NO_ADDRESS_SUFFIX}"
    )


def _record_address(plan: Plan, machine: Machine, address: str) -> Plan:
    """Return the plan with the machine's address changed, and the old one in its history."""
    if address == machine.address:
        return plan
    earlier = [*dict.fromkeys([*machine.earlier_addresses, machine.address])]
    new = replace(
        machine,
        address=address,
        earlier_addresses=earlier[-EARLIER_ADDRESSES_MAX:],
        moves=machine.moves + 1,
    )
    return replace(plan, machines=[new if each is machine else each for each in plan.machines])


def readmit(plan: Plan, machine: Machine) -> Plan:
    """Return the plan with a machine admitted; unchanged if its master key has already joined.

    Raises:
        DeployError: the machine has joined with another name, address or role, or `admit` rejects
            it.
    """
    known = next((each for each in plan.members if each.master_key == machine.master_key), None)
    if known is None:
        return admit(plan, machine)
    if any(getattr(known, of) != getattr(machine, of) for of in ("name", "address", "is_host")):
        raise DeployError(
            f"this machine has joined as {known.name} ({known.address}): repeat the command with "
            f"its original options, or first run `vmpool host revoke {known.name}` on a master"
        )
    return plan


def why_indispensable(plan: Plan, machine: Machine) -> str:
    """Return the reason why the pool cannot work without this machine, or "" if it can."""
    if machine.name == plan.arbiter:
        return f"{machine.name} has the only log store until the pool has {plan.masters} masters"
    if plan.master_machines == [machine]:
        return f"{machine.name} has the only log store: the pool was created with one master"
    if plan.is_master(machine) and plan.replicas > 1 and plan.lacks_masters:
        return (
            "a master is missing already, and without this one the pool would lose its "
            "quorum: join another machine first"
        )
    return ""


def revoke(plan: Plan, machine: Machine) -> Plan:
    """Return the plan with a machine's keys and certificates revoked.

    If it was a master, the oldest member that is not a master is promoted.
    """
    machines = [
        replace(each, is_revoked=True) if each.uuid == machine.uuid else each
        for each in plan.machines
    ]
    changed = replace(plan, machines=machines)
    if plan.is_master(machine) and changed.lacks_masters:
        others = [each.master_id for each in changed.members if not changed.is_master(each)]
        changed = replace(changed, leading=[*changed.leading, *others[:1]])
    return with_revocations(changed)


def with_machine(plan: Plan, machine: Machine) -> Plan:
    """Return the plan with `machine` in place of the entry that has the same UUID."""
    machines = [machine if each.uuid == machine.uuid else each for each in plan.machines]
    return replace(plan, machines=machines)


def without_arbiter(plan: Plan) -> Plan:
    """Return the plan without an arbiter, for a pool whose masters form a quorum on their own."""
    return replace(plan, arbiter="")


def with_host_added(plan: Plan, uuid: str) -> Plan:
    """Return the plan with a machine's host marked as created in the pool.

    If an operator removes that host later, it is not created again.
    """
    machines = [
        replace(each, is_added=True) if each.uuid == uuid else each for each in plan.machines
    ]
    return replace(plan, machines=machines)


def with_consumers(plan: Plan, *, added: Iterable[str] = (), revoked: Iterable[str] = ()) -> Plan:
    """Return the plan with more event consumers and revocations, given by UUID.

    Raises:
        DeployError: a UUID contains characters that could be misinterpreted in nats.conf.
    """
    all_revoked = {*plan.revoked_consumers, *revoked}
    consumers = {*plan.consumers, *added} - all_revoked
    if not all(map(WORD_PATTERN.fullmatch, consumers)):
        raise DeployError("an event consumer's UUID may contain only letters, digits and hyphens")
    return replace(plan, consumers=sorted(consumers), revoked_consumers=sorted(all_revoked))


def with_installation(plan: Plan, request: Installation) -> Plan:
    """Return the plan with `request` as its installation request, under the next sequence number.

    An empty `request` withdraws the current one. The machines that have reported no error stay in
    it, because they may still be installing.
    """
    if not request.machines:
        current = plan.installation
        machines = tuple(x for x in current.machines if x not in current.errors)
        request = replace(current, machines=machines, until_s=0.0, errors={})
    return replace(plan, installation=replace(request, number=plan.installation.number + 1))


def without_installation(plan: Plan) -> Plan:
    """Return the plan without its installation request, which no machine may be working on."""
    if not plan.installation.machines:
        return plan
    return replace(plan, installation=Installation(number=plan.installation.number + 1))


def with_installation_failure(plan: Plan, failed: Installation, machine: str) -> Plan:
    """Return the plan with the error that the machine with this UUID has reported in `failed`.

    The plan is unchanged unless `failed` is the current request, and that includes the machine. The
    text is truncated to PROBLEM_LENGTH_MAX characters.
    """
    current, problem = plan.installation, failed.errors.get(machine, "")[:PROBLEM_LENGTH_MAX]
    if failed.number != current.number or machine not in current.machines or not problem:
        return plan
    return replace(plan, installation=replace(current, errors={**current.errors, machine: problem}))


def with_revocations(plan: Plan) -> Plan:
    """Return the plan with both CRLs updated to list all revoked certificates.

    libvirt's CRL also lists all of QEMU's certificates, so that libvirt rejects them.
    """
    revoked = {serial for each in plan.machines if each.is_revoked for serial in each.serials}
    revocations = plan.authority.update_crl(plan.revocations, revoked)
    qemu_serials = {serial for each in plan.machines for serial in each.qemu_serials}
    for_libvirt = plan.authority.update_crl(
        plan.libvirt_revocations, revoked_serials(revocations) | qemu_serials
    )
    return replace(plan, revocations=revocations, libvirt_revocations=for_libvirt)


def with_renewed_authority(plan: Plan, now: datetime) -> Plan:
    """Return a master's plan with the CA certificate and both CRLs renewed, if due.

    A plan without the CA's key is returned unchanged.
    """
    authority = plan.authority.renew_if_due(now)
    if authority == plan.authority:
        return plan
    return with_revocations(replace(plan, authority=authority))


def merge(mine: Plan, other: Plan) -> Plan:
    """Return a plan that contains the changes of two masters' plans.

    The machines, masters, event consumers and revocations of both are combined, and the CRLs are
    signed again if necessary. For addresses, shared storage, the CA certificate, the recovery key
    and the installation request, the more recent value wins. The arbiter remains only if both plans
    have one. All other fields come from `mine`.
    """
    theirs = {machine.uuid: machine for machine in other.machines}
    machines = [
        _merge_machine(machine, theirs.pop(machine.uuid, machine)) for machine in mine.machines
    ]
    latest = max(mine, other, key=lambda each: (len(each.earlier_storage), each.shared_directory))
    plan = replace(
        mine,
        authority=mine.authority.with_renewal(other.authority.certificate),
        shared_directory=latest.shared_directory,
        share=latest.share,
        earlier_storage=latest.earlier_storage,
        relocated_directories=latest.relocated_directories,
        machines=[*machines, *theirs.values()],
        leading=list(dict.fromkeys([*mine.leading, *other.leading])),
        arbiter=mine.arbiter and other.arbiter,
        revocations=longer_crl(mine.revocations, other.revocations),
        libvirt_revocations=longer_crl(mine.libvirt_revocations, other.libvirt_revocations),
        installation=_merge_installation(mine.installation, other.installation),
        recovery_key=max(mine.recovery_key, other.recovery_key),
    )
    plan = with_consumers(plan, added=other.consumers, revoked=other.revoked_consumers)
    return with_revocations(plan)


def _merge_installation(mine: Installation, other: Installation) -> Installation:
    """Return the later of two requests, or the same request with the errors of both plans."""
    if replace(mine, errors={}) == replace(other, errors={}):
        errors = sorted((*mine.errors.items(), *other.errors.items()))
        return replace(mine, errors=dict(errors))
    return max(mine, other, key=lambda each: msgspec.structs.astuple(replace(each, errors={})))


def _address_recency(machine: Machine) -> tuple[int, bool, str]:
    """Return the sort key that selects the more recent of two addresses of a machine.

    Ties are broken deterministically, so all masters choose the same address.
    """
    has_address = not machine.address.endswith(NO_ADDRESS_SUFFIX)
    return machine.moves, has_address, machine.address


def _merge_machine(mine: Machine, other: Machine) -> Machine:
    """Merge two entries for one machine.

    The more recent address wins. Serial numbers and `nats_keys` are united, and `is_revoked`
    and `is_added` are set if either entry has them. The rest comes from `mine`.
    """
    latest = max(mine, other, key=_address_recency)
    return replace(
        mine,
        address=latest.address,
        earlier_addresses=latest.earlier_addresses,
        moves=latest.moves,
        moved_at_s=latest.moved_at_s,
        serials=sorted({*mine.serials, *other.serials}),
        qemu_serials=sorted({*mine.qemu_serials, *other.qemu_serials}),
        nats_keys=sorted({*mine.nats_keys, *other.nats_keys}),
        is_revoked=mine.is_revoked or other.is_revoked,
        is_added=mine.is_added or other.is_added,
        replaced_at_s=max(mine.replaced_at_s, other.replaced_at_s),
    )


def view_of(plan: Plan, machine: Machine) -> Plan:
    """Return the plan as a machine may see it: complete for a master, else `public_view`."""
    return plan if plan.is_master(machine) else public_view(plan, machine)


def public_view(plan: Plan, machine: Machine) -> Plan:
    """Return the plan without secrets, listing only the masters and the machine itself.

    The other masters' entries have only a name, an address, a UUID and a user. The arbiter is
    omitted.
    """
    return Plan(
        format=plan.format,
        pool=plan.pool,
        authority=Authority(plan.authority.certificate),
        leading=plan.leading,
        masters=plan.masters,
        shared_directory=plan.shared_directory,
        share=plan.share,
        earlier_storage=plan.earlier_storage,
        relocated_directories=plan.relocated_directories,
        machines=[
            *(_public_entry(each) for each in plan.master_machines if each != machine),
            machine,
        ],
        revocations=plan.revocations,
        libvirt_revocations=plan.libvirt_revocations,
        installation=plan.installation,
        membership=membership_proof(plan, machine),
    )


def membership_proof(plan: Plan, machine: Machine) -> str:
    """Return a signature and the machine's `Membership` as JSON (joining/readmission.py)."""
    if not plan.has_secrets:
        return plan.membership
    masters = [each.uuid for each in plan.master_machines]
    membership = Membership(machine=machine, masters=masters, day=int(time.time() // DAY_S))
    text = msgspec.json.encode(membership).decode()
    return f"{membership_signature(plan, text)} {text}"


def membership_signature(plan: Plan, text: str) -> str:
    """Return the signature of a `Membership`, which only a master can compute."""
    message = f"{_MEMBERSHIP_SEED} {text}".encode()
    return hmac.new(plan.authority.key.encode(), message, "sha256").hexdigest()


def _public_entry(machine: Machine) -> Machine:
    return Machine(name=machine.name, address=machine.address, uuid=machine.uuid, user=machine.user)
