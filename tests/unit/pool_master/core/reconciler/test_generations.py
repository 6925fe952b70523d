"""An older copy of an SR is not used, and nothing else is taken for one (I62)."""

from typing import Any, Final

import pytest

from pool_master.core.log import events as ev
from pool_master.core.log.restore_events import LogKeyCreated
from pool_master.core.log.storage_events import VdiDestroyed
from pool_master.core.reconciler.commands import plan_all_commands
from pool_master.core.reconciler.generations import (
    Asker,
    Leadership,
    answer,
    decide_reading,
)
from pool_master.core.rules.storage.generations import generation_of
from pool_master.core.state.storage import StorageOperationRecord
from pool_master.core.state.with_changes import with_changes
from pool_master.core.storage.coalescing import decide_merges
from pool_master.core.storage.sr_rollback import decide_rollback_alerts
from shared.protocol.messages import CommandSucceeded
from shared.protocol.sr_generations import (
    ExpectedGeneration,
    GenerationReading,
    GenerationRequest,
    generation_number,
)
from shared.protocol.storage import RELOCATION_CAPABILITY
from shared.xenapi.refs import HostRef
from tests.support.controllers import active_alerts, run_until_stable
from tests.support.facts import HOST, HOST_2, POOL, VM, VM_UUID, host_described
from tests.support.rewound_pool import RewoundPool
from tests.support.spec import Example, given
from tests.support.storage import SR, SR_UUID, VDI, disk_observation, storage_observation

FOREIGN: Final = "0000000000000900.1700000000.5.99999.abc.0123"


class Site(RewoundPool):
    """A pool whose hosts exchange the generations of `SR` with the leader."""

    def __init__(self, key: str = "key") -> None:
        super().__init__()
        self.example.and_given(LogKeyCreated(pool=self.example.pool.record.ref, credential=key))
        self.leader = Leadership("first", self.example.pool.sequence)

    def ask(self, host: HostRef = HOST, **fields: Any) -> tuple[ExpectedGeneration, ...]:
        example, asker, request = (
            self.example,
            Asker(host, self.leader),
            GenerationRequest(**fields),
        )
        context = example.next_context("request")
        example.record(decide_reading(example.pool, asker, request, context))
        return answer(example.pool, asker, request, context).srs

    def issue(self) -> str:
        return self.ask(sr_uuid=SR_UUID, is_changed=True)[0].next_stamp

    def read(self, stamp: str, host: HostRef = HOST, **more: Any) -> None:
        known = generation_of(self.example.pool, SR_UUID)
        fields: dict[str, Any] = {"number": known.number, "revision": known.revision} | more
        self.ask(host, sr_uuid=SR_UUID, reading=GenerationReading(stamp=stamp, **fields))

    def advance(self) -> str:
        self.read(stamp := self.issue())
        return stamp

    def roll_back(self, hours: int = 3) -> tuple[str, str]:
        """Report an older stamp, and return it with the current one."""
        old = self.advance()
        self.example.after(hours * 3_600)
        current = self.advance()
        self.read(old)
        return old, current

    def elect(self) -> None:
        self.leader = Leadership("second", self.example.pool.sequence + 1)

    def copy_of_log(self) -> Example:
        return given(*(x.event for x in self.example.log)).skip_commands(1_000)

    @property
    def is_blocked(self) -> bool:
        return self.example.pool.srs[SR].rollback is not None

    @property
    def is_rewound(self) -> bool:
        return any(isinstance(x.event, ev.PoolRestored) for x in self.example.log)


@pytest.mark.parametrize(
    "call",
    [
        ("VM.start", VM, False, False),
        ("VM.snapshot", VM, "snapshot", []),
        ("VDI.copy", VDI, SR),
        ("VDI.destroy", VDI),
    ],
    ids=lambda call: call[0],
)
def test_the_disks_of_an_older_copy_cannot_be_used(call: tuple[Any, ...]) -> None:
    site = Site()
    site.roll_back()
    site.example.when_called(*call).then_refused("SR_ROLLED_BACK", SR)


@pytest.mark.parametrize(
    "call",
    [("VM.clean_reboot", VM), ("VM.hard_reboot", VM), ("VM.pool_migrate", VM, HOST_2, {})],
    ids=lambda call: call[0],
)
def test_a_guest_opens_no_disk_of_an_older_copy(call: tuple[Any, ...]) -> None:
    site = Site().start()
    site.roll_back()
    site.example.when_called(*call).then_refused("SR_ROLLED_BACK", SR)


def test_an_older_copy_is_not_merged() -> None:
    site = Site().start()
    disk = site.disk(snapshot := site.snapshot())
    site.snapshot()
    site.call("VM.destroy", snapshot).example.and_given(VdiDestroyed(vdi=disk.ref)).after(3_600)
    assert decide_merges(site.example.pool, site.example.next_context("merges"))
    site.roll_back()
    assert not decide_merges(site.example.pool, site.example.next_context("merges"))


def test_the_alert_states_the_loss_until_the_current_storage_is_back() -> None:
    site = Site()
    _, current = site.roll_back(hours=3)
    run_until_stable(site.example, decide_rollback_alerts)
    (alert,) = active_alerts(site.example, "SR_OLDER_COPY")
    assert "lacks up to 3 hours of changes" in alert.body
    site.read(current, HOST_2)  # Only this host sees the current storage.
    assert site.is_blocked
    site.read(current)
    run_until_stable(site.start().example, decide_rollback_alerts)
    assert not active_alerts(site.example, "SR_OLDER_COPY")


@pytest.mark.parametrize("stamp", ["", "junk", "0000000000000001.5.5.5.abc.0123"])
def test_a_copy_from_before_the_pools_first_generation_is_older(stamp: str) -> None:
    site = Site()
    site.advance(), site.advance()
    site.read(stamp)
    assert site.is_blocked


def test_a_command_names_the_generation_that_its_host_must_find() -> None:
    site = Site()
    site.advance(), site.advance()
    site.example.when_called("VM.start", VM, False, False).then_apply()
    ((_, command),) = plan_all_commands(site.example.pool)
    assert [(x.storage.sr_uuid, x.number) for x in command.generations] == [(SR_UUID, 2)]


def test_a_guests_memory_is_not_saved_into_an_older_copy() -> None:
    site = Site().start()
    site.example.when_called("pool.set_default_SR", POOL, SR).then_apply()
    site.example.when_called("VM.suspend", VM).then_apply()
    ((_, command),) = plan_all_commands(site.example.pool)
    assert [x.storage.sr_uuid for x in command.generations] == [SR_UUID]


def test_a_reading_that_an_advance_has_overtaken_is_no_rollback() -> None:
    site = Site()
    old = site.advance()
    site.advance()
    site.read(old, HOST_2, number=1)
    assert not site.is_blocked


@pytest.mark.parametrize("was_written", [True, False])
def test_a_crash_between_the_writes_and_a_new_leader_raise_no_alarm(*, was_written: bool) -> None:
    site = Site()
    old, new = site.advance(), site.issue()
    site.elect()
    site.read(new if was_written else old)
    assert (site.is_blocked, site.is_rewound) == (False, False)
    assert generation_number(site.issue()) == 2 + was_written


def test_the_generation_of_another_pool_is_adopted() -> None:
    other = Site(key="other")
    for stamp in (other.advance() and other.advance() and other.advance(), FOREIGN):
        site = Site()
        site.elect()
        site.read(stamp)
        assert (site.is_blocked, site.is_rewound) == (False, False)
        assert generation_number(site.issue()) == generation_number(stamp) + 1


@pytest.mark.parametrize("lost_generations", [1, 3])
@pytest.mark.parametrize("is_sr_restored_too", [False, True])
def test_a_later_generation_reveals_a_rewound_log_once(
    lost_generations: int, *, is_sr_restored_too: bool
) -> None:
    site = Site()
    old, image = site.advance(), site.copy_of_log()
    site.start()
    *_, last = (site.advance() for _ in range(lost_generations))
    site.example = image
    site.elect()
    stamp = old if is_sr_restored_too else last
    site.read(stamp, earlier_stamp=last)
    assert site.is_rewound
    pool = site.example.pool
    pool.term = pool.record.restore_term
    pool.put(with_changes(pool.record, unconfirmed_hosts=()))
    reading = GenerationReading(stamp=stamp, number=1, earlier_stamp=last)
    request = GenerationRequest(sr_uuid=SR_UUID, reading=reading)
    events = decide_reading(pool, Asker(HOST, site.leader), request, image.next_context("again"))
    expected = ["SrGenerationsAdvanced", *["SrRollbackDetected"] * is_sr_restored_too]
    assert [type(x).__name__ for x in events] == expected


def test_a_changed_stamp_does_not_make_the_pool_verify_itself() -> None:
    site = Site()
    site.read(site.advance().replace("0001.", "0009.", 1))
    assert not site.is_rewound


def test_a_later_generation_reveals_a_leader_that_was_rewound_with_its_memory() -> None:
    site = Site()
    site.advance()
    image = site.copy_of_log()
    *_, last = site.advance(), site.advance()
    site.example = image
    site.read(last)
    assert site.is_rewound


def test_a_host_that_remembers_the_generation_of_another_pool_blocks_nothing() -> None:
    site = Site()
    site.read(site.advance(), earlier_stamp=FOREIGN)
    assert not site.is_blocked


def test_an_older_copy_gets_no_new_generation() -> None:
    site = Site().start()
    site.roll_back()
    site.example.after(300)
    assert not any(x.next_stamp for x in site.ask())
    assert not site.issue()


def test_only_an_sr_that_guests_write_to_advances_and_only_once_per_period() -> None:
    def due() -> list[str]:
        return [x.storage.sr_uuid for x in site.ask() if x.next_stamp]

    site = Site()
    assert due() == []
    site.start()
    assert due() == [SR_UUID]
    site.advance()
    assert due() == []
    site.example.after(300)
    assert due() == [SR_UUID]
    assert [x.storage.sr_uuid for x in site.ask(stopped_vm=VM_UUID)] == [SR_UUID]


def test_an_accepted_copy_continues_with_the_images_that_it_has() -> None:
    site = Site().start()
    name, site.lost = site.disk().location, site.copy_of_log()
    site.snapshot()  # The disk continues in a new image, which the copy lacks.
    old, current = site.roll_back()
    assert "web would continue" in str(site.example.when_called("SR.accept_rollback", SR).refusal)
    site.call("VM.hard_shutdown", VM).call("SR.accept_rollback", SR)
    assert site.start().chains() == [[name]]
    # Neither a late reading nor the host's memory brings the abandoned generation back.
    site.read(current, revision=1)
    site.read(old, earlier_stamp=current)
    assert not site.is_blocked
    site.advance()
    site.read(current)
    assert site.is_blocked


def test_storage_that_returns_after_an_acceptance_is_compared_again() -> None:
    site = Site().start()
    site.lost = site.copy_of_log()
    site.snapshot()
    name, original = site.disk().location, site.copy_of_log()
    _, current = site.roll_back()
    site.call("VM.hard_shutdown", VM).call("SR.accept_rollback", SR)
    site.lost = original
    site.read(current)
    site.example.when_called("VM.start", VM, False, False).then_refused("SR_ROLLED_BACK", SR)
    assert "lacks no change" in site.example.answer("SR.get_data_loss", SR)
    site.call("SR.accept_rollback", SR).read(current)
    assert site.start().disk().location == name


@pytest.mark.parametrize(
    ("is_current", "allow_older", "succeeds"),
    [(True, False, True), (False, False, False), (False, True, True)],
)
def test_a_relocation_refuses_an_older_copy(
    *, is_current: bool, allow_older: bool, succeeds: bool
) -> None:
    site = Site()
    example = site.example.and_given(
        *(host_described(x, capabilities=(RELOCATION_CAPABILITY,)) for x in (1, 2))
    )
    stamps = site.advance(), site.advance()
    example.when_called("SR.relocate", SR, {"location": "/new"}, False, allow_older).then_apply()
    (task,) = example.pool.operations
    found = storage_observation(disk_observation(site.disk().location))
    while step := example.pool.in_flight(StorageOperationRecord).get(task):
        result = CommandSucceeded(
            command_id=step.command_id,
            task=task,
            vm_uuid="",
            incarnation=0,
            storage=with_changes(found, generation=stamps[is_current]),
        )
        site.report_as(result, 1 if step.host == HOST else 2)
    assert ("an older copy" not in " ".join(example.pool.tasks[task].error_info)) == succeeds
    assert any("/new" in x.device_config.values() for x in example.pool.pbds.values()) == succeeds
