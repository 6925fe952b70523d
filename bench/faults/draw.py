"""Generates random fault specifications, and parses them.

A specification uses the verbs of the simulator's scenarios. It names a role, such as "log-leader",
and the process with that role is looked up when the fault begins. The specification "seed N" stands
for the overlapping faults that the simulator generates from that seed.
"""

import random
import re
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Final

from bench.faults.extra_faults import VERBS
from bench.faults.store_damage import DAMAGES
from pool_master.core.leases.lease import LeaseTimes
from shared.settings.ha_timeout import TIMEOUT_S_MIN
from vmpool.simulator.faults.draw import draw_faults
from vmpool.simulator.faults.fault import Fault
from vmpool.simulator.faults.verbs import LEADER, LOG_LEADER, STANDBY, Action
from vmpool.simulator.world.config import SimulationConfig

Kinds = Mapping[str, int]

HOST: Final = "host"  # the host with the most protected guests
SOURCE, DESTINATION = "source", "destination"  # the hosts of the migrating guest
ROLES: Final = (LEADER, STANDBY, LOG_LEADER, "log-follower", HOST, SOURCE, DESTINATION)
# The minimum HA timeout keeps runs short, and leaves the pool the least time to recover.
HA_TIMEOUT_S: Final = TIMEOUT_S_MIN
# The time from a host's last lease renewal until it is declared dead.
DECLARED_DEAD_S: Final = LeaseTimes().dead_after_s(LeaseTimes().grace_s(HA_TIMEOUT_S))
# Single faults, with their relative probabilities.
KINDS: Final[Kinds] = {
    "kill leader": 5,
    "kill standby": 1,
    "kill host": 3,
    "kill-watchdog host": 2,
    "server-kill log-leader": 4,
    "server-kill log-follower": 2,
    "power-cut host": 8,
    "stop leader": 4,
    "stop host": 1,
    "pause leader": 3,
    "pause standby": 1,
    "pause host": 3,
    "pause-watchdog host": 2,
    "server-pause log-leader": 3,
    "server-pause log-follower": 1,
    "unplug leader": 3,
    "unplug standby": 1,
    "unplug log-leader": 2,
    "unplug host": 3,
    "unplug leader down": 2,
    "unplug leader up": 2,
    "unplug log-leader down": 2,
    "unplug log-leader up": 2,
    "unplug host down": 2,
    "unplug host up": 2,
    "masters-cut host": 1,
    "peers-cut host": 1,
    "cut-off host": 2,
    "cut-off leader": 2,
    "server-cut log-leader": 2,
    "fill-disk leader": 2,
    "fill-disk log-leader": 2,
    "fill-disk host": 2,
    "damage-store log-leader bit": 2,
    "damage-store log-leader half": 1,
    "damage-store log-leader votes": 1,
    "damage-store log-follower old-bit": 1,
    "damage-store log-follower settings": 1,
    "damage-store log-follower snapshot": 1,
    "damage-store log-follower all": 1,
    "host-clock host 3600": 1,
    "host-clock host -3600": 1,
}
# Faults during the migration of a protected guest.
MIGRATION_KINDS: Final[Kinds] = {
    "power-cut source": 3,
    "power-cut destination": 3,
    "kill source": 2,
    "kill destination": 2,
    "pause source": 1,
    "pause destination": 1,
    "unplug source": 2,
    "unplug destination": 2,
    "peers-cut source": 2,
    "unplug source up": 1,
    "unplug destination down": 1,
    "kill leader": 4,
    "pause leader": 1,
    "unplug leader": 1,
    "server-kill log-leader": 2,
}
# Faults that require a real libvirtd.
LIBVIRT_KINDS: Final[Kinds] = {"kill-hypervisor host": 5, "hang host": 5}
LIBVIRT_MIGRATION_KINDS: Final[Kinds] = {
    "kill-hypervisor source": 4,
    "kill-hypervisor destination": 4,
    "hang source": 2,
    "hang destination": 2,
}
# The phases are: during the memory transfer, and as soon as the guest is paused on the source host.
MIGRATION_PHASES: Final = ("while copying", "while arriving")
POWER_CUT: Final = "power-cut host"
KILL_LEADER: Final = "kill leader"
# Two pairs of faults. The first causes the longest election. In the second, the leader that granted
# the dead host's lease dies too.
KILL_BOTH_LEADERS: Final = f"{KILL_LEADER} + server-kill log-leader"
KILL_LEADER_AND_HOST: Final = f"{KILL_LEADER} + {POWER_CUT}"
MIGRATION_SHARE: Final = 0.15
PAIR_SHARE: Final = 0.1
SEED_SHARE: Final = 0.2
SEEDS: Final = 1_000_000
# Restricts the simulator's seeds to three machines, and to faults that can be injected into real
# processes.
SEED_CONFIG: Final = SimulationConfig(
    masters=3,
    fault_phase_s=20.0,
    kinds=(
        *("cut-off", "master-crash", "master-stop", "master-pause", "agent-crash", "agent-pause"),
        *("power-cut", "peers-cut", "client-drops", "disk-full"),
        *("server-crash", "server-pause", "server-cut"),
    ),
)
# Faults of these roles more often have a long duration, which is close to the time after which a
# host is declared dead.
HOST_ROLES: Final = frozenset({HOST, SOURCE, DESTINATION})
LONG_DURATION_RANGE_S: Final = (DECLARED_DEAD_S - 5.0, DECLARED_DEAD_S + 5.0)
LONG_SHARE: Final = 0.55
_SPEC_PATTERN: Final = re.compile(
    rf"(?P<words>[^=@]+?)(?: (?P<moment>{'|'.join(MIGRATION_PHASES)}))?"
    r"(?:=(?P<lasts>[\d.]+))?(?:@(?P<after>[\d.]+))?"
)


@dataclass(slots=True)
class InjectedFault:
    """One fault of an injection: its specification and, once it has begun, its target.

    Attributes:
        name: the specification without its times.
        lasts_s: the duration of the fault.
        after_s: the delay from the start of the injection.
        action: the parsed verb and arguments; None for a fault from a simulator seed.
        part: the name of the affected process, such as "master2"; "" if none was chosen.
        began: the Unix time at which the fault began.
        ended: the Unix time at which the fault ended.
    """

    name: str
    lasts_s: float
    after_s: float = 0.0
    phase: str = ""  # one of MIGRATION_PHASES, or "" if no guest migrates
    action: Action | None = None
    fault: Fault | None = None  # derived from `action` once the role has been resolved
    part: str = ""
    began: float = 0.0
    ended: float = 0.0
    # The VM UUIDs of the protected guests that ran on the affected host.
    guests: list[str] = field(default_factory=list)


def draw_spec(rng: random.Random, *, has_libvirt: bool) -> str:
    """Return a random specification for `parse_spec`: a fault, a pair or a seed.

    Faults of libvirtd are included only if `has_libvirt` is set.
    """
    kinds = {**KINDS, **LIBVIRT_KINDS} if has_libvirt else KINDS
    if rng.random() < MIGRATION_SHARE:
        migration_kinds = (
            {**MIGRATION_KINDS, **LIBVIRT_MIGRATION_KINDS} if has_libvirt else MIGRATION_KINDS
        )
        return _add_duration(
            rng, f"{_draw_kind(rng, migration_kinds)} {rng.choice(MIGRATION_PHASES)}"
        )
    if rng.random() < SEED_SHARE:
        return f"seed {rng.randrange(SEEDS)}"
    if rng.random() < PAIR_SHARE:
        return "+".join(
            _add_duration(rng, x)
            for x in rng.choice((KILL_BOTH_LEADERS, KILL_LEADER_AND_HOST)).split(" + ")
        )
    return _add_duration(rng, _draw_kind(rng, kinds))


def draw_damage_spec(rng: random.Random) -> str:
    """Return a specification of random damage to one log store."""
    return f"damage-store {rng.choice((LOG_LEADER, 'log-follower'))} {rng.choice(list(DAMAGES))}=1"


def _draw_kind(rng: random.Random, kinds: Kinds) -> str:
    return rng.choices(list(kinds), weights=list(kinds.values()))[0]


def _add_duration(rng: random.Random, words: str) -> str:
    """Append a random duration ("=SECONDS") to a specification."""
    targets_host = not HOST_ROLES.isdisjoint(words.split())
    if rng.random() < (LONG_SHARE if targets_host else 0.2):
        lasts_s = rng.uniform(*LONG_DURATION_RANGE_S)
    else:
        lasts_s = rng.uniform(1, 9 if targets_host else 6)
    return f"{words}={lasts_s:.1f}"


def parse_spec(text: str) -> list[InjectedFault]:
    """Parse a specification such as "kill leader=5+pause host=9@2" or "seed 4711".

    "+" joins faults. "=9" is a duration in seconds (default 5), and "@2" a delay (default 0). A
    migration phase may precede the times, as in "pause source while copying=9".

    Raises:
        ValueError: the syntax is invalid, or a verb or role is unknown.
    """
    if text.startswith("seed "):
        faults = draw_faults(int(text.removeprefix("seed ")), SEED_CONFIG)
        return [InjectedFault(text, x.lasts, x.at, fault=replace(x, at=0.0)) for x in faults]
    return [_parse_fault(word.strip()) for word in text.split("+")]


def _parse_fault(text: str) -> InjectedFault:
    found = _SPEC_PATTERN.fullmatch(text)
    verb, *arguments = found["words"].split() if found else ("",)
    known = VERBS.get(verb)
    is_valid = known is not None and known.required_count <= len(arguments) <= len(known.kinds)
    if not found or not is_valid or arguments[:1] not in [[role] for role in ROLES]:
        raise ValueError(
            f"invalid fault {text!r}: expected a form like 'kill leader=SECONDS'. Verbs: "
            f"{', '.join(VERBS)}. Roles: {', '.join(ROLES)}"
        )
    return InjectedFault(
        name=" ".join(filter(None, (found["words"], found["moment"]))),
        lasts_s=float(found["lasts"] or 5),
        after_s=float(found["after"] or 0),
        phase=found["moment"] or "",
        action=Action(verb, tuple(arguments)),
    )
