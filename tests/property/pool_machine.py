"""A state machine that drives a complete pool with random calls.

The pool is compared with `reference.model` after every step, and must be empty at the end.

Objects are chosen by number, so that failures shrink; occasionally the object does not exist. Each
call completes before the next one starts.
"""

from typing import Any, Final

from hypothesis import note
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule

from tests.property.pool_agreement import differences, left_over, running_merges
from tests.property.reference.model import Model
from tests.property.reference.rules import HALTED, NULL, RUNNING, STATES
from tests.property.whole_pool import Refused, WholePool
from vmpool.simulator.clients.client import NEW_VM
from vmpool.simulator.world.cluster import MIB

MISSING: Final = "OpaqueRef:00000000-0000-0000-0000-000000000000"
VMS_MAX, DISKS_MAX = 6, 10
# The last of them means none that there is.
WHICH: Final = st.integers(0, 15)
TRUE_OR_NOT: Final = st.booleans()
MEMORY: Final = st.sampled_from((256, 600, 1_200, 3_000))
PLAIN: Final = ("pause", "unpause", "suspend", "hard_shutdown", "hard_reboot")
CLEAN: Final = ("clean_shutdown", "clean_reboot", "power_state_reset")
QUESTIONS: Final = (
    *("get_boot_record", "get_possible_hosts"),
    *("get_allowed_VBD_devices", "get_allowed_VIF_devices"),
)
# Without "cap": libvirt's test driver takes the process down with it.
PARAMETERS: Final = (
    *(("weight", "512"), ("mask", "0"), ("mask", "0-1")),
    *(("weight", "much"), ("mask", "all"), ("colour", "red")),
)
SIGNALS: Final = (
    *(("sysrq", "h"), ("sysrq", "s"), ("sysrq", ""), ("sysrq", "hs"), ("sysrq", "+")),
    *(("trigger", "nmi"), ("trigger", "reset"), ("trigger", "power"), ("trigger", "explode")),
)
BLOCKABLE: Final = ("start", "pause", "hard_shutdown", "destroy", "clone", "pool_migrate")


class PoolMachine(RuleBasedStateMachine):
    """One pool and its model."""

    is_right = True  # until something is found

    def new_pool(self, seed: int) -> WholePool:
        """Return a pool that was just begun."""
        return WholePool(seed)

    @initialize(seed=st.integers(1, 3), has_suspend_sr=st.booleans())
    def begin(self, seed: int, has_suspend_sr: bool) -> None:
        self.pool = pool = self.new_pool(seed)
        if has_suspend_sr:
            pool.call("pool.set_suspend_image_SR", pool.call("pool.get_all")[0], pool.sr)
        self.model = model = Model(pool.record)
        for ref, host in pool.records("host").items():
            model.hosts[ref] = int(pool.record("host_metrics", host["metrics"])["memory_total"])
            model.cpus[ref] = int(host["cpu_info"]["cpu_count"])
        model.migrates = pool.migrates
        model.copies_live = pool.copies_live
        model.networks = dict.fromkeys(pool.records("network"), True)
        nowhere = {"name_label": "nowhere", "bridge": "nowhere", "managed": False}
        model.networks[pool.call("network.create", nowhere)] = False
        self.create(256, False, 2, False, 0)
        self.create_disk(False, 4)
        self.create_vbd(0, 0, "RW", "autodetect", True)
        self.create_vif(0, 0, "0")
        self.start(0, False)

    # --- making calls

    def pick(self, table: dict[str, Any], which: int) -> str:
        """Return the reference that a number means."""
        refs = list(table)
        return MISSING if which == 15 or not refs else refs[which % len(refs)]

    def pick_guest(self, which: int) -> str:
        """Return a VM, and mostly one that runs: of few others there is anything to ask."""
        running = {ref: vm for ref, vm in self.model.vms.items() if vm.power_state == RUNNING}
        return self.pick(running if running and which < 12 else self.model.vms, which)

    def do(self, method: str, *values: Any) -> None:
        """Make a call, and see that all is as the model says."""
        self.is_right = False
        foreseen = self.model.foresee(method, *values)
        if method in self.pool.lacks:
            foreseen.refusals.append(("OPERATION_NOT_ALLOWED",))
        answer, refusal = None, []
        try:
            answer = self.pool.call(method, *values)
        except Refused as refused:
            refusal = refused.description
        note(f"{method} {values}: {refusal or answer!r}")
        if refusal:
            assert foreseen.allows(refusal), f"{refusal}, not {foreseen.refusals or 'success'}"
        else:
            assert foreseen.effect is not None, f"{method} succeeds, not {foreseen.refusals}"
            foreseen.effect(answer)
        self.agree()
        self.is_right = True

    def agree(self) -> None:
        """Look at everything."""
        wrong = differences(self.pool, self.model)
        if wrong:
            self.pool.wait(1.0)
            wrong = differences(self.pool, self.model)
        assert wrong == [], "\n".join(wrong)

    # --- VMs

    @precondition(lambda self: len(self.model.vms) < VMS_MAX)
    @rule(
        mib=MEMORY,
        is_template=st.sampled_from((False, False, True)),
        vcpus=st.sampled_from((1, 2, 2, 4, 99)),
        is_immobile=st.sampled_from((False, False, False, True)),
        disks=st.sampled_from((0, 0, 1)),
    )
    def create(
        self, mib: int, is_template: bool, vcpus: int, is_immobile: bool, disks: int
    ) -> None:
        size = str(mib * MIB)
        uuid = self.pool.record("SR", self.pool.sr)["uuid"]
        wanted = f'<disk device="0" size="4194304" sr="{uuid}" bootable="true" type="system"/>'
        xml = {"disks": f"<provision>{wanted}</provision>"} if disks and is_template else {}
        record = {
            **NEW_VM,
            "name_label": "guest",
            "is_a_template": is_template,
            **dict.fromkeys(("memory_static_max", "memory_dynamic_max"), size),
            "memory_dynamic_min": size,
            "VCPUs_max": str(vcpus),
            "platform": {"nomigrate": "true"} if is_immobile else {},
            "other_config": xml,
        }
        self.do("VM.create", record)

    @precondition(lambda self: self.model.vms)
    @rule(which=WHICH, is_paused=st.sampled_from((False, False, True)))
    def start(self, which: int, is_paused: bool) -> None:
        self.do("VM.start", self.pick(self.model.vms, which), is_paused, False)

    @precondition(lambda self: self.model.vms)
    @rule(which=WHICH, host=WHICH, is_paused=TRUE_OR_NOT)
    def start_on(self, which: int, host: int, is_paused: bool) -> None:
        there = self.pick(self.model.hosts, host)
        self.do("VM.start_on", self.pick(self.model.vms, which), there, is_paused, False)

    @precondition(lambda self: self.model.vms)
    @rule(which=WHICH, is_paused=st.sampled_from((False, False, True)))
    def resume(self, which: int, is_paused: bool) -> None:
        self.do("VM.resume", self.pick(self.model.vms, which), is_paused, False)

    @precondition(lambda self: self.model.vms)
    @rule(which=WHICH, host=WHICH, is_paused=TRUE_OR_NOT)
    def resume_on(self, which: int, host: int, is_paused: bool) -> None:
        there = self.pick(self.model.hosts, host)
        self.do("VM.resume_on", self.pick(self.model.vms, which), there, is_paused, False)

    @precondition(lambda self: self.model.vms)
    @rule(which=WHICH, message=st.sampled_from(PLAIN))
    def change_power(self, which: int, message: str) -> None:
        self.do(f"VM.{message}", self.pick(self.model.vms, which))

    @precondition(lambda self: self.model.vms)
    @rule(which=WHICH, message=st.sampled_from(CLEAN))
    def ask_the_guest(self, which: int, message: str) -> None:
        self.do(f"VM.{message}", self.pick(self.model.vms, which))

    @precondition(lambda self: self.model.vms)
    @rule(which=WHICH, host=WHICH)
    def pool_migrate(self, which: int, host: int) -> None:
        there = self.pick(self.model.hosts, host)
        self.do("VM.pool_migrate", self.pick(self.model.vms, which), there, {"live": "true"})

    @precondition(lambda self: 0 < len(self.model.vms) < VMS_MAX)
    @rule(which=WHICH, message=st.sampled_from(("clone", "copy", "snapshot", "snapshot")))
    def copy(self, which: int, message: str) -> None:
        more = {"clone": (), "copy": (NULL,), "snapshot": ([],)}[message]
        self.do(f"VM.{message}", self.pick(self.model.vms, which), "another", *more)

    @precondition(lambda self: self.model.vms)
    @rule(which=WHICH, message=st.sampled_from(("revert", "revert", "provision", "destroy")))
    def change_kind(self, which: int, message: str) -> None:
        self.do(f"VM.{message}", self.pick(self.model.vms, which))

    @precondition(lambda self: self.model.vms)
    @rule(which=WHICH, value=TRUE_OR_NOT)
    def set_is_a_template(self, which: int, value: bool) -> None:
        self.do("VM.set_is_a_template", self.pick(self.model.vms, which), value)

    @precondition(lambda self: self.model.vms)
    @rule(
        which=WHICH,
        message=st.sampled_from(("VCPUs_max", "VCPUs_at_startup", "VCPUs_number_live")),
        value=st.sampled_from(("0", "1", "2", "3")),
    )
    def set_vcpus(self, which: int, message: str, value: str) -> None:
        self.do(f"VM.set_{message}", self.pick(self.model.vms, which), value)

    @precondition(lambda self: self.model.vms)
    @rule(which=WHICH, least=st.sampled_from((128, 256, 600)), most=st.sampled_from((256, 600)))
    def set_dynamic_range(self, which: int, least: int, most: int) -> None:
        wanted = (str(least * MIB), str(most * MIB))
        self.do("VM.set_memory_dynamic_range", self.pick(self.model.vms, which), *wanted)

    @precondition(lambda self: self.model.vms)
    @rule(which=WHICH, mib=st.sampled_from((0, 100, 900)))
    def set_overcommit(self, which: int, mib: int) -> None:
        self.do("VM.set_memory_overcommit", self.pick(self.model.vms, which), str(mib * MIB))

    @precondition(lambda self: self.model.vms)
    @rule(
        which=WHICH,
        sizes=st.sampled_from(((128, 600, 256, 600), (128, 900, 128, 900), (9, 8, 9, 9))),
    )
    def set_limits(self, which: int, sizes: tuple[int, ...]) -> None:
        wanted = [str(size * MIB) for size in sizes]
        self.do("VM.set_memory_limits", self.pick(self.model.vms, which), *wanted)

    @precondition(lambda self: self.model.vms)
    @rule(
        which=WHICH,
        operation=st.sampled_from(BLOCKABLE),
        is_new=st.sampled_from((True, False, False)),
    )
    def block(self, which: int, operation: str, is_new: bool) -> None:
        vm = self.pick(self.model.vms, which)
        if is_new:
            self.do("VM.add_to_blocked_operations", vm, operation, "not this one")
        else:
            self.do("VM.remove_from_blocked_operations", vm, operation)

    # --- running guests

    @precondition(lambda self: self.model.vms)
    @rule(which=WHICH, parameter=st.sampled_from(PARAMETERS))
    def schedule(self, which: int, parameter: tuple[str, str]) -> None:
        self.do("VM.add_to_VCPUs_params_live", self.pick_guest(which), *parameter)

    @precondition(lambda self: self.model.vms)
    @rule(
        which=WHICH,
        bound=st.sampled_from(("min", "max")),
        mib=st.sampled_from((0, 128, 256, 600, 9_000)),
    )
    def set_bound_live(self, which: int, bound: str, mib: int) -> None:
        self.do(f"VM.set_memory_dynamic_{bound}_live", self.pick_guest(which), str(mib * MIB))

    @precondition(lambda self: self.model.vms)
    @rule(which=WHICH, signal=st.sampled_from(SIGNALS))
    def send(self, which: int, signal: tuple[str, str]) -> None:
        message, value = signal
        self.do(f"VM.send_{message}", self.pick_guest(which), value)

    # --- questions

    @precondition(lambda self: self.model.vms)
    @rule(which=WHICH, message=st.sampled_from(QUESTIONS))
    def ask(self, which: int, message: str) -> None:
        self.do(f"VM.{message}", self.pick_guest(which))

    @precondition(lambda self: self.model.vms)
    @rule(which=WHICH, operation=st.sampled_from((*STATES, "nonsense")))
    def ask_of_operation(self, which: int, operation: str) -> None:
        self.do("VM.assert_operation_valid", self.pick_guest(which), operation)

    @precondition(lambda self: self.model.vms)
    @rule(which=WHICH, host=WHICH)
    def ask_of_host(self, which: int, host: int) -> None:
        there = self.pick(self.model.hosts, host)
        self.do("VM.assert_can_boot_here", self.pick(self.model.vms, which), there)

    # --- disks

    @precondition(lambda self: len(self.model.vdis) < DISKS_MAX)
    @rule(read_only=st.sampled_from((False, False, False, True)), mib=st.sampled_from((4, 8)))
    def create_disk(self, read_only: bool, mib: int) -> None:
        record = {
            "SR": self.pool.sr,
            "name_label": "disk",
            "virtual_size": str(mib * MIB),
            "type": "user",
            "sharable": False,
            "read_only": read_only,
            "other_config": {},
        }
        self.do("VDI.create", record)

    @precondition(lambda self: self.model.vdis)
    @rule(which=WHICH)
    def destroy_disk(self, which: int) -> None:
        self.do("VDI.destroy", self.pick(self.model.vdis, which))

    @precondition(lambda self: self.model.vdis)
    @rule(which=WHICH, mib=st.sampled_from((4, 8, 16)))
    def resize_disk(self, which: int, mib: int) -> None:
        self.do("VDI.resize", self.pick(self.model.vdis, which), str(mib * MIB))

    @precondition(lambda self: 0 < len(self.model.vdis) < DISKS_MAX)
    @rule(which=WHICH, message=st.sampled_from(("clone", "snapshot", "copy")))
    def copy_disk(self, which: int, message: str) -> None:
        more = NULL if message == "copy" else {}
        self.do(f"VDI.{message}", self.pick(self.model.vdis, which), more)

    @precondition(lambda self: self.model.vms)
    @rule(
        vm=WHICH,
        vdi=WHICH,
        kind=st.sampled_from(("RW", "RW", "RO", "CD", "empty", "CD that is written")),
        number=st.sampled_from(("autodetect", "autodetect", "0", "1", "99")),
        unpluggable=st.sampled_from((True, True, True, False)),
    )
    def create_vbd(self, vm: int, vdi: int, kind: str, number: str, unpluggable: bool) -> None:
        is_empty = kind == "empty"
        record = {
            "VM": self.pick(self.model.vms, vm),
            "VDI": NULL if is_empty else self.pick(self.model.vdis, vdi),
            "userdevice": number,
            "bootable": False,
            "mode": "RW" if kind in {"RW", "CD that is written"} else "RO",
            "type": "Disk" if kind in {"RW", "RO"} else "CD",
            "empty": is_empty,
            "unpluggable": unpluggable,
            "other_config": {},
            "qos_algorithm_type": "",
            "qos_algorithm_params": {},
        }
        self.do("VBD.create", record)

    @precondition(lambda self: self.model.vbds)
    @rule(which=WHICH, message=st.sampled_from(("plug", "unplug", "destroy", "eject")))
    def change_vbd(self, which: int, message: str) -> None:
        self.do(f"VBD.{message}", self.pick(self.model.vbds, which))

    @precondition(lambda self: self.model.vbds)
    @rule(which=WHICH, vdi=WHICH)
    def insert(self, which: int, vdi: int) -> None:
        there = self.pick(self.model.vdis, vdi)
        self.do("VBD.insert", self.pick(self.model.vbds, which), there)

    # --- interfaces

    @precondition(lambda self: self.model.vms)
    @rule(
        vm=WHICH,
        network=WHICH,
        number=st.sampled_from(("0", "1", "2", "autodetect")),
    )
    def create_vif(self, vm: int, network: int, number: str) -> None:
        record = {
            "VM": self.pick(self.model.vms, vm),
            "network": self.pick(self.model.networks, network),
            "device": number,
            "MAC": "",
            "MTU": "1500",
            "other_config": {},
            "qos_algorithm_type": "",
            "qos_algorithm_params": {},
        }
        self.do("VIF.create", record)

    @precondition(lambda self: self.model.vifs)
    @rule(which=WHICH, message=st.sampled_from(("plug", "unplug", "destroy")))
    def change_vif(self, which: int, message: str) -> None:
        self.do(f"VIF.{message}", self.pick(self.model.vifs, which))

    @precondition(lambda self: self.model.vifs)
    @rule(which=WHICH, network=WHICH)
    def move_vif(self, which: int, network: int) -> None:
        there = self.pick(self.model.networks, network)
        self.do("VIF.move", self.pick(self.model.vifs, which), there)

    # --- the end

    def teardown(self) -> None:
        if not hasattr(self, "pool"):
            return
        try:
            if self.is_right:
                self.clear()
        finally:
            self.pool.close()

    def clear(self) -> None:
        """Shut everything down and destroy it: nothing is left anywhere."""
        for ref, vm in list(self.model.vms.items()):
            for operation in list(vm.blocked):
                self.do("VM.remove_from_blocked_operations", ref, operation)
            if vm.power_state != HALTED:
                self.do("VM.hard_shutdown", ref)
        for ref in list(self.model.vms):
            self.do("VM.destroy", ref)
        # Destroying the disks would cancel a merge that is stuck, and so hide it.
        assert self.pool.recovered(lambda: running_merges(self.pool)) == [], "merges do not end"
        for ref in list(self.model.vdis):
            self.do("VDI.destroy", ref)
        left = self.pool.recovered(lambda: left_over(self.pool))
        assert left == [], "\n".join(left)
