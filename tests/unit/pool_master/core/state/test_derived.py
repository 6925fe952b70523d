"""A cached selection of VMs equals the result of a full scan, without scanning."""

from hypothesis import given as for_all
from hypothesis import strategies as st

from pool_master.core.apply.transaction import Transaction
from pool_master.core.log import events as ev
from pool_master.core.state.derived import vms_where
from pool_master.core.state.vm import Vm
from pool_master.shell.leader.reconcile_loop import CONTROLLERS
from shared.xenapi.refs import VmRef
from tests.support.facts import ALICE, a_pool, vm_created
from tests.support.spec import given

WANTED = "wanted"


def is_wanted(vm: Vm) -> bool:
    return vm.config.name_label == WANTED


def ref_of(number: int) -> VmRef:
    return VmRef(f"OpaqueRef:vm{number}")


def created(number: int, name: str = "") -> ev.Event:
    return vm_created(ref_of(number), f"00000000-0000-4000-8000-{number:012}", name_label=name)


def renamed(number: int, name: str) -> ev.Event:
    return ev.FieldSet(object_class="VM", ref=ref_of(number), field="name_label", value=name)


# A VM gets a name, and is created if there is none; None destroys it.
CHANGES = st.lists(st.tuples(st.integers(0, 2), st.sampled_from([WANTED, "other", None])))


@for_all(st.lists(CHANGES))
def test_a_selection_equals_a_full_scan(
    rounds: list[list[tuple[int, str | None]]],
) -> None:
    example = given(*a_pool(1))
    for changes in rounds:
        for number, name in changes:
            if ref_of(number) in example.pool.vms:
                example.and_given(
                    renamed(number, name) if name else ev.VmDestroyed(vm=ref_of(number))
                )
            elif name:
                example.and_given(created(number, name))
        assert vms_where(example.pool, is_wanted) == [*filter(is_wanted, example.pool.vms.values())]


def test_a_recreated_vm_is_selected_in_its_new_position() -> None:
    example = given(*a_pool(1), created(0, WANTED), created(1, WANTED))
    vms_where(example.pool, is_wanted)
    example.and_given(ev.VmDestroyed(vm=ref_of(0)), created(0, WANTED))
    assert [vm.ref for vm in vms_where(example.pool, is_wanted)] == [ref_of(1), ref_of(0)]


def test_a_fork_selects_by_its_own_changes_and_leaves_those_of_its_base() -> None:
    example = given(*a_pool(1), created(0))
    tried = Transaction(example.pool, term=1, now_us=example.now_us)
    assert vms_where(tried.pool, is_wanted) == vms_where(example.pool, is_wanted) == []
    tried.record([renamed(0, WANTED)], actor=ALICE, command_id="tried", cause="test")
    assert [vm.ref for vm in vms_where(tried.pool, is_wanted)] == [ref_of(0)]
    assert vms_where(example.pool, is_wanted) == []


def test_controllers_do_not_rescan_all_vms() -> None:
    """With 10,000 VMs each such look keeps all calls waiting for milliseconds."""
    example, looks = given(*a_pool(2), *map(created, range(3))), []

    class Watched(type(example.pool.vms)):  # type: ignore[misc]
        __slots__ = ()

        def values(self) -> object:
            looks.append(controller.name)
            return super().values()

    for controller in CONTROLLERS:
        controller.decide(example.pool, example.next_context(controller.name))
    example.after(3_600).and_given(renamed(1, "other"), created(3))
    example.pool.vms.__class__ = Watched
    for controller in CONTROLLERS:
        controller.decide(example.pool, example.next_context(controller.name))
    assert looks == []
