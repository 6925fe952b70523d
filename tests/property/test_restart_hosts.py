"""The planner's sets of hosts agree with the checks that a real start makes for each host."""

from random import Random
from typing import Final

from hypothesis import given, settings
from hypothesis import strategies as st

from pool_master.core.ha.planner import guest_of, srs_needed_for_failover
from pool_master.core.log import events as ev
from pool_master.core.maintenance.evacuation_plan import plan_evacuation
from pool_master.core.migration.acceptance import destination_error
from pool_master.core.rules.capacity.impairments import usage_of, without_blocked_hosts
from pool_master.core.rules.capacity.placement import eligible_hosts
from pool_master.core.rules.hardware.virtual_hardware import SECURE_BOOT_CAPABILITY, UEFI
from pool_master.core.rules.networks.vifs import INTERNAL_NETWORKS
from pool_master.core.state.network import Pif
from pool_master.core.state.with_changes import with_changes
from shared.hardware.host_conditions import Dependency, Failure
from shared.protocol.vtpm import LOCAL_VTPM, VTPM
from shared.settings.definitions import ALLOWED_HOSTS
from shared.xenapi.refs import PifRef, SrRef, derive
from tests.support import spec
from tests.support.facts import (
    HOST,
    VM,
    a_pool,
    condition_began,
    host_described,
    host_ref,
    host_uuid,
    vm_created,
    vm_started,
)
from tests.support.storage import SR_UUID, an_sr, vbd_created, vdi_created
from tests.unit.pool_master.core.networks.interfaces import the_network, with_vif

NUMBERS: Final = (1, 2, 3, 4, 5)
CAPABILITIES: Final = (UEFI, SECURE_BOOT_CAPABILITY, VTPM, LOCAL_VTPM, INTERNAL_NETWORKS)
TPM_SR: Final = SrRef("OpaqueRef:tpm")


def most_of(rng: Random) -> list[int]:
    return [number for number in NUMBERS if rng.random() < 0.8]


def a_vm_with_random_needs(rng: Random) -> spec.Example:
    allowed = {ALLOWED_HOSTS.key: ",".join(map(host_uuid, most_of(rng) or [1]))}
    is_uefi = rng.random() < 0.6
    created = vm_created(
        VCPUs_max=rng.choice((1, 4)),
        other_config=rng.choice(({}, allowed)),
        HVM_boot_params={"firmware": "uefi"} if is_uefi else {},
        platform={"secureboot": rng.choice(("true", "auto"))} if is_uefi else {},
    )
    example = spec.given(*a_pool(len(NUMBERS), capabilities=CAPABILITIES), created)
    if is_uefi and rng.random() < 0.7:
        example.when_called("VTPM.create", VM, False).then_apply()
        (vtpm,) = example.pool.vtpms.values()
        example.pool.put(with_changes(vtpm, sr_uuid=rng.choice(("", derive(TPM_SR, "SR")))))
    example.record(an_sr(*most_of(rng), shared=rng.random() < 0.7))
    example.record([*an_sr(*most_of(rng), sr=TPM_SR), vdi_created(), vbd_created()])
    keys = {"assume_network_is_shared": rng.choice(("true", "", ""))}
    example.when_called("network.create", {"name_label": "n", "other_config": keys}).then_apply()
    with_vif(example, mac="02:00:00:00:00:01")
    for number in most_of(rng) if rng.random() < 0.5 else ():
        add_pif(example, number, is_attached=rng.random() < 0.8)
    return example


def add_pif(example: spec.Example, number: int, *, is_attached: bool) -> None:
    example.pool.put(
        Pif(
            ref=PifRef(f"OpaqueRef:pif{number}"),
            uuid=f"pif{number}",
            host=host_ref(number),
            network=the_network(example),
            currently_attached=is_attached,
            device="eth0",
        )
    )


def change_a_host(example: spec.Example, rng: Random) -> None:
    number = rng.choice(NUMBERS)
    host, bridge = host_ref(number), example.pool.networks[the_network(example)].config.bridge
    capabilities = tuple(x for x in CAPABILITIES if rng.random() < 0.6)
    described = host_described(number, cpu_count=rng.choice((2, 4)), capabilities=capabilities)
    subjects = {Dependency.STORAGE: SR_UUID, Dependency.NETWORK: bridge}
    dependency = rng.choice([*Dependency, *subjects])
    subject = rng.choice((subjects[dependency], "unrelated")) if dependency in subjects else ""
    began = condition_began(host, dependency, rng.choice(list(Failure)), subject)
    ends = ev.HostDisabled(host=host), ev.HostDeclaredDead(host=host, evidence="no lease")
    example.record([rng.choice((described, described, began, began, began, rng.choice(ends)))])


@settings(max_examples=min(3 * settings().max_examples, 3_000))
@given(seed=st.integers(0, 2**32))
def test_the_plan_counts_on_exactly_the_hosts_that_could_start_a_vm(seed: int) -> None:
    rng = Random(seed)
    example = a_vm_with_random_needs(rng)
    for _ in range(8):
        pool, vm = example.pool, example.vm()
        srs = srs_needed_for_failover(pool, vm)
        hosts = without_blocked_hosts(pool, eligible_hosts(pool, vm, srs=srs), usage_of(pool, vm))
        assert guest_of(pool, vm).may_boot_on == set(hosts)
        change_a_host(example, rng)


@given(seed=st.integers(0, 2**32))
def test_an_evacuation_considers_exactly_the_hosts_that_could_receive_a_vm(seed: int) -> None:
    rng = Random(seed)
    example = a_vm_with_random_needs(rng).and_given(vm_started())
    for _ in range(8):
        pool, vm = example.pool, example.vm()
        others = (host for host in pool.hosts if host != HOST)
        hosts = {x for x in others if not destination_error(pool, vm, x, is_memory_counted=False)}
        guest = plan_evacuation(pool, HOST, is_forced=True).guests.get(VM)
        assert (guest.may_boot_on if guest else set()) == hosts or pool.is_host_offline(vm)
        change_a_host(example, rng)
