"""One user's VMs cannot hold up the site failover of other VMs (I36)."""

from typing import Any

from pool_master.core.log.subject_events import SubjectCreated
from pool_master.core.rules.managed_state import set_state
from pool_master.core.state.subject import SubjectConfig
from shared.backup.managed_state import HeldReplica
from shared.xenapi.jobs import (
    FAILOVER_WAIT_S_MAX,
    PLANNED_FAILOVER,
    SAME_ORDER_WAIT_S_MAX,
    TEST_FAILOVER,
    UNPLANNED_FAILOVER,
    FailoverJob,
)
from shared.xenapi.refs import SubjectRef, VmRef, derive
from tests.support.facts import a_pool, vm_created
from tests.support.jobs import end_first_job, queued_jobs
from tests.support.spec import Example, given


def request(
    example: Example, name: str, action: str = UNPLANNED_FAILOVER, site: str = "home", **config: Any
) -> None:
    vm = VmRef(f"OpaqueRef:{derive(name, 'ref')}")
    made = vm_created(vm, derive(name, "VM"), name_label=name, **config)
    example.and_given(made, set_state(vm, "held_replica", HeldReplica(source=site)))
    example.when_called("VM.request_failover", vm, action, "").then_apply()


def running(example: Example) -> list[str]:
    works = queued_jobs(example, FailoverJob)
    return [work.name.split()[-1] for work in works if work.status == "running"]


def test_long_delays_hold_up_a_failover_for_a_limited_time_in_total() -> None:
    example, waited_s = given(*a_pool(1)), 0
    for order, name in enumerate(("first", "second", "third", "victim")):
        request(example, name, order=order, start_delay=2**40)
    while running(example) != ["victim"]:
        delay_s = queued_jobs(example, FailoverJob)[0].delay_s
        waited_s += delay_s
        end_first_job(example.after(delay_s), FailoverJob)
    assert waited_s == FAILOVER_WAIT_S_MAX


def test_a_guest_that_does_not_shut_down_holds_up_others_for_a_limited_time() -> None:
    example = given(*a_pool(1))
    request(example, "hanging", PLANNED_FAILOVER)
    request(example, "victim", PLANNED_FAILOVER, order=1)
    assert running(example) == ["hanging"]
    assert running(example.after(FAILOVER_WAIT_S_MAX)) == ["hanging", "victim"]


def test_a_failover_does_not_wait_for_a_test_failover() -> None:
    example = given(*a_pool(1))
    request(example, "never-ready", TEST_FAILOVER, start_delay=600)
    request(example, "victim", order=1)
    assert running(example) == ["never-ready", "victim"]


def test_a_failover_waits_for_another_scope_only_if_it_needs_a_vm_there() -> None:
    config = SubjectConfig(subject_identifier="anna")
    anna = SubjectCreated(
        subject=SubjectRef("anna"), uuid="anna", config=config, scope=("tag:web",)
    )
    example = given(*a_pool(1), anna)
    request(example, "hers", tags=("web",), start_delay=600)
    request(example, "victim", order=1)
    request(example, "needy", PLANNED_FAILOVER, other_config={"needs": derive("hers", "VM")})
    assert running(example) == ["hers", "victim"]
    assert {work.delay_s for work in queued_jobs(example, FailoverJob)} == {0}


def test_an_application_waits_for_the_whole_delay_of_its_database() -> None:
    example = given(*a_pool(1))
    request(example, "db", start_delay=600)
    for name in ("cache", "dns", "mail"):
        request(example, name)
    request(example, "app", order=1)
    assert [x.delay_s for x in queued_jobs(example, FailoverJob) if x.delay_s] == [600]
    assert sorted(running(example.after(SAME_ORDER_WAIT_S_MAX))) == ["cache", "db", "dns", "mail"]
    assert "app" not in running(example.after(600))


def test_a_vm_always_waits_for_a_vm_that_it_needs() -> None:
    example = given(*a_pool(1))
    request(example, "db", PLANNED_FAILOVER)
    request(example, "app", PLANNED_FAILOVER, other_config={"needs": derive("db", "VM")})
    assert running(example.after(2 * FAILOVER_WAIT_S_MAX)) == ["db"]
    assert running(end_first_job(example, FailoverJob)) == ["app"]


def test_the_replicas_of_one_site_do_not_delay_the_replicas_of_another() -> None:
    example = given(*a_pool(1))
    request(example, "hostile", site="rome", start_delay=600)
    request(example, "victim", order=1)
    assert running(example) == ["hostile", "victim"]
