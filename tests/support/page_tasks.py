"""Common user tasks in the web UI, for tests on every kind of pool and for benchmarks.

Each task can be done with the mouse or with the keyboard alone. A task is a generator. It sets up
its preconditions through XenAPI, and yields just before the last step, which triggers the action in
the pool. It returns a predicate that checks the result through XenAPI.
"""

from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from tests.support.browser import region
from tests.support.input_devices import InputDevice, Keyboard, Mouse
from tests.support.pool import until
from tests.support.vms import vm_record

# Records that the web UI has shown a lost connection, however briefly.
CONNECTION_LOSS_SCRIPT: Final = """() => {
    window.wasLost = false;
    const check = () => { window.wasLost ||= document.querySelector("header .lost") !== null; };
    new MutationObserver(check).observe(document, { subtree: true, childList: true });
}"""
# The serial console is the last part that a task needs in the web UI's preload order.
IS_PRELOADED_SCRIPT: Final = """() =>
    performance.getEntriesByType("resource").some(({ name }) => name.includes("/terminal-"))"""
GIB: Final = 1 << 30
SUBJECT: Final = "subject"

IsDone = Callable[[Any], object]
Steps = Generator[None, None, IsDone]


def finish(steps: Steps) -> IsDone:
    """Run the last step of a task, and return the predicate that checks its result."""
    try:
        next(steps)
    except StopIteration as end:
        done: IsDone = end.value
        return done
    raise AssertionError("a task must yield exactly once")


@contextmanager
def losing_leader(page: Any) -> Iterator[None]:
    """After the block, which kills the leader, wait until the web UI has noticed the loss.

    The web UI may have reconnected to the next leader by then. The block starts only after the web
    UI has preloaded its scripts, because the leader serves them and may stay down.
    """
    until(lambda: page.evaluate(IS_PRELOADED_SCRIPT), what="the web UI has preloaded its scripts")
    page.evaluate(CONNECTION_LOSS_SCRIPT)
    yield
    until(
        lambda: page.evaluate("window.wasLost"), what="the web UI has noticed the lost connection"
    )


@dataclass(frozen=True)
class UiSession:
    """A user's session in the web UI, on a pool with a halted VM named `SUBJECT`."""

    page: Any
    device: InputDevice
    # Runs a function with a XenAPI session on the current leader.
    call_api: Callable[[Callable[[Any], Any]], Any]
    vm: str
    # A new directory that all hosts can access.
    directory: Path
    hosts: tuple[str, ...]

    def button(self, name: str) -> Any:
        """Return the locator of the button with exactly this name."""
        return self.page.get_by_role("button", name=name, exact=True)

    def open_view(self, name: str) -> None:
        """Follow the link to a view or tab."""
        self.device.press(self.page.get_by_role("link", name=name, exact=True))

    def open(self, tab: str = "") -> None:
        """Open the VM's details, and optionally one of their tabs."""
        self.device.press(self.page.get_by_role("link", name=SUBJECT))
        if tab:
            self.device.press(self.page.get_by_role("complementary").get_by_role("link", name=tab))

    def open_form(self, name: str) -> Any:
        """Open the dialog whose button and form have this name, and return the form's locator."""
        self.device.press(self.button(f"{name}…"))
        return self.page.get_by_role("form", name=name)

    def choose_more(self, name: str) -> None:
        """Choose an action from the VM's "More" menu."""
        self.device.press(self.button("More"))
        self.device.press(self.button(name))

    def confirm(self, verb: str) -> None:
        """Press the button labelled `verb` in the open dialog."""
        self.device.press(self.page.get_by_role("dialog").get_by_role("button", name=verb))

    def ensure_running(self) -> None:
        """Start the VM on the first host through XenAPI, unless it is already running."""

        def start(xenapi: Any) -> None:
            (host,) = xenapi.host.get_by_name_label(self.hosts[0])
            if xenapi.VM.get_power_state(self.vm) != "Running":
                xenapi.VM.start_on(self.vm, host, False, False)

        self.call_api(start)

    def make_disk(self, name: str) -> str:
        """Create a 1 GiB VDI, and return its reference. A name ending in .iso marks an installer."""

        def make(xenapi: Any) -> str:
            (pool,) = xenapi.pool.get_all_records().values()
            size = {"name_label": name, "SR": pool["default_SR"], "virtual_size": str(GIB)}
            kind = {"type": "user", "sharable": False, "read_only": False, "other_config": {}}
            return str(xenapi.VDI.create({**size, **kind}))

        return str(self.call_api(make))

    def attach(self, disk: str) -> None:
        """Attach a VDI to the VM, or an empty CD drive if `disk` is ""."""
        kind = {"type": "Disk", "mode": "RW"} if disk else {"type": "CD", "mode": "RO"}
        device = {"VM": self.vm, "VDI": disk, "userdevice": "0", "empty": not disk, **kind}
        unused = {"other_config": {}, "qos_algorithm_type": "", "qos_algorithm_params": {}}
        self.call_api(lambda x: x.VBD.create({**device, **unused, "bootable": False}))


def find_vm(ui: UiSession) -> Steps:
    ui.device.write(ui.page.get_by_role("searchbox"), SUBJECT)
    yield
    ui.page.get_by_role("link", name=SUBJECT).wait_for()
    return lambda _: True


def start_vm(ui: UiSession) -> Steps:
    start = ui.button(f"Start {SUBJECT}")
    start.wait_for()
    yield
    ui.device.press(start)
    return lambda x: x.VM.get_power_state(ui.vm) == "Running"


def shut_down_vm(ui: UiSession) -> Steps:
    ui.ensure_running()
    ui.open()
    ui.device.press(ui.button("Shut down"))
    yield
    ui.confirm("Shut down")
    return lambda x: x.VM.get_power_state(ui.vm) == "Halted"


def power_off_vm(ui: UiSession) -> Steps:
    ui.ensure_running()
    ui.open()
    ui.choose_more("Power off")
    yield
    ui.confirm("Power off")
    return lambda x: x.VM.get_power_state(ui.vm) == "Halted"


def open_console(ui: UiSession) -> Steps:
    ui.ensure_running()
    console = ui.button(f"Console {SUBJECT}")
    console.wait_for()
    yield
    ui.device.press(console)
    ui.page.locator(".console canvas, .console .xterm-rows").first.wait_for()
    return lambda _: True


def migrate_vm(ui: UiSession) -> Steps:
    ui.ensure_running()
    shown = region(ui.page, f"Host {ui.hosts[0]}").get_by_role("link", name=SUBJECT)
    shown.wait_for()
    yield
    ui.device.migrate(shown, ui.page, ui.hosts[1])
    return lambda x: x.host.get_name_label(x.VM.get_resident_on(ui.vm)) == ui.hosts[1]


def create_vm(ui: UiSession) -> Steps:
    ui.device.press(ui.button("New VM"))
    dialog = ui.page.get_by_role("dialog")
    ui.device.write(dialog.get_by_label("Name", exact=True), "made")
    yield
    ui.confirm("Create")
    return lambda x: (
        [x.VM.get_power_state(vm) for vm in x.VM.get_by_name_label("made")] == ["Running"]
    )


def install_vm(ui: UiSession) -> Steps:
    installer = ui.make_disk(f"{ui.directory.name}.iso")
    ui.device.press(ui.button("New VM"))
    dialog = ui.page.get_by_role("dialog")
    ui.device.write(dialog.get_by_label("Name", exact=True), "made")
    ui.device.choose(dialog.get_by_label("Install from"), f"{ui.directory.name}.iso")
    yield
    ui.confirm("Create")

    def is_installing(xenapi: Any) -> bool:
        vbds = xenapi.VDI.get_VBDs(installer)
        return [xenapi.VM.get_power_state(xenapi.VBD.get_VM(vbd)) for vbd in vbds] == ["Running"]

    return is_installing


def change_medium(ui: UiSession) -> Steps:
    installer = ui.make_disk(f"{ui.directory.name}.iso")
    ui.attach("")
    ui.ensure_running()
    ui.device.press(ui.button(f"Console {SUBJECT}"))
    yield
    ui.device.choose(ui.page.get_by_label("CD drive medium"), f"{ui.directory.name}.iso")
    return lambda x: len(x.VDI.get_VBDs(installer)) == 1


def edit_vm(ui: UiSession) -> Steps:
    ui.open()
    ui.device.press(ui.button("Edit"))
    panel = ui.page.get_by_role("complementary")
    ui.device.write(panel.get_by_label("Memory"), "0.125")
    ui.device.write(panel.get_by_label("CPUs"), "2")  # A real host may have no more.
    yield
    ui.device.press(ui.button("Save"))
    return lambda x: (
        (x.VM.get_VCPUs_max(ui.vm), x.VM.get_memory_static_max(ui.vm)) == ("2", str(GIB // 8))
    )


def protect_vm(ui: UiSession) -> Steps:
    ui.open()
    ui.device.press(ui.button("Edit"))
    ui.device.press(ui.page.get_by_label("Protect with high availability"))
    yield
    ui.device.press(ui.button("Save"))
    return lambda x: x.VM.get_ha_restart_priority(ui.vm) == "restart"


def set_preferred_host(ui: UiSession) -> Steps:
    ui.open()
    ui.device.press(ui.button("Edit"))
    ui.device.choose(ui.page.get_by_label("Preferred host"), ui.hosts[1])
    yield
    ui.device.press(ui.button("Save"))
    return lambda x: x.host.get_by_name_label(ui.hosts[1]) == [x.VM.get_affinity(ui.vm)]


def add_vm_to_group(ui: UiSession) -> Steps:
    name = ui.directory.name
    ui.open_view("VMs")
    ui.open_view("Groups")
    ui.device.press(ui.button("Add group…"))
    ui.device.write(ui.page.get_by_role("form", name="Add group").get_by_label("Name"), name)
    ui.device.press(ui.button("Add"))
    region(ui.page, "Groups").get_by_text(name).wait_for()
    ui.open_view("Inventory")
    ui.open()
    ui.device.press(ui.button("Edit"))
    ui.device.press(ui.page.get_by_label(f"Member of group {name}"))
    yield
    ui.device.press(ui.button("Save"))
    return lambda x: x.VM.get_groups(ui.vm) == x.VM_group.get_by_name_label(name)


def convert_to_template(ui: UiSession) -> Steps:
    ui.open()
    ui.choose_more("Convert to template")
    yield
    ui.confirm("Convert to template")
    return lambda x: x.VM.get_is_a_template(ui.vm)


def tag_vm(ui: UiSession) -> Steps:
    ui.open()
    ui.device.write(ui.page.get_by_label("New tag"), "small")
    yield
    ui.device.enter()
    return lambda x: x.VM.get_tags(ui.vm) == ["small"]


def clone_vm(ui: UiSession) -> Steps:
    ui.open()
    ui.choose_more("Clone")
    ui.page.get_by_label("Name of the clone").wait_for()
    yield
    ui.device.enter()
    return lambda x: len(x.VM.get_by_name_label(f"{SUBJECT} clone")) == 1


def delete_vm(ui: UiSession) -> Steps:
    ui.open()
    ui.choose_more("Delete")
    yield
    ui.confirm("Delete")
    return lambda x: ui.vm not in x.VM.get_all()


def take_snapshot(ui: UiSession) -> Steps:
    ui.open()
    ui.device.press(ui.button("More"))
    yield
    ui.device.press(ui.button("Snapshot"))
    return lambda x: len(x.VM.get_snapshots(ui.vm)) == 1


def revert_to_snapshot(ui: UiSession) -> Steps:
    ui.call_api(lambda x: x.VM.snapshot(ui.vm, "before"))
    ui.call_api(lambda x: x.VM.set_name_description(ui.vm, "a mistake"))
    ui.open("Snapshots")
    ui.device.press(ui.button("Revert to before"))
    yield
    ui.confirm("Revert")
    return lambda x: x.VM.get_name_description(ui.vm) == ""


def add_disk(ui: UiSession) -> Steps:
    ui.open("Devices")
    ui.device.write(ui.open_form("Add disk").get_by_label("Size (GiB)"), "3")
    yield
    ui.device.press(ui.button("Add"))
    return lambda x: len(x.VM.get_VBDs(ui.vm)) == 1


def resize_disk(ui: UiSession) -> Steps:
    disk = ui.make_disk("data")
    ui.attach(disk)
    ui.open("Devices")
    ui.device.press(ui.button("Resize data"))
    ui.device.write(ui.page.get_by_label("New size (GiB)"), "2")
    yield
    ui.device.enter()
    return lambda x: x.VDI.get_virtual_size(disk) == str(2 * GIB)


def move_disk(ui: UiSession) -> Steps:
    disk = ui.make_disk("data")
    ui.attach(disk)
    name = ui.directory.name
    sr_arguments = ({"location": str(ui.directory)}, "0", name, "", "file", "user", True)
    sr = ui.call_api(lambda x: x.SR.create(x.host.get_all()[0], *sr_arguments, {}))
    ui.ensure_running()
    ui.open("Devices")
    choices = ui.page.get_by_label("Move data to")
    choices.get_by_text(name).wait_for(state="attached")
    yield
    ui.device.choose(choices, name)
    return lambda x: [x.VDI.get_SR(x.VBD.get_VDI(vbd)) for vbd in x.VM.get_VBDs(ui.vm)] == [sr]


def add_interface(ui: UiSession) -> Steps:
    network = {"name_label": ui.directory.name, "name_description": "", "other_config": {}}
    ui.call_api(lambda x: x.network.create(network))
    ui.open("Devices")
    choices = ui.open_form("Add interface").get_by_label("Network")
    ui.device.choose(choices, ui.directory.name)
    yield
    ui.device.press(ui.button("Add"))
    return lambda x: len(x.VM.get_VIFs(ui.vm)) == 1


def start_all_vms(ui: UiSession) -> Steps:
    others = [vm_record(f"{SUBJECT}{number}") for number in range(2, 11)]
    vms = [ui.vm, *ui.call_api(lambda x: [x.VM.create(other) for other in others])]
    ui.open_view("VMs")
    ui.page.get_by_role("link", name=f"{SUBJECT}10").wait_for()
    ui.device.press(ui.page.get_by_label("Select all listed VMs"))
    yield
    ui.device.press(region(ui.page, "Selected VMs").get_by_role("button", name="Start"))
    return lambda x: {x.VM.get_power_state(vm) for vm in vms} == {"Running"}


def tag_all_vms(ui: UiSession) -> Steps:
    ui.open_view("VMs")
    ui.device.press(ui.page.get_by_label("Select all listed VMs"))
    ui.device.press(region(ui.page, "Selected VMs").get_by_role("button", name="Tag"))
    ui.device.write(ui.page.get_by_role("dialog").get_by_label("Tag"), "together")
    yield
    ui.confirm("Tag")
    return lambda x: x.VM.get_tags(ui.vm) == ["together"]


def read_history(ui: UiSession) -> Steps:
    ui.open()
    yield
    ui.device.press(ui.page.get_by_role("complementary").get_by_role("link", name="History"))
    ui.page.locator(".event-list li").first.wait_for()
    return lambda _: True


def evacuate_host(ui: UiSession) -> Steps:
    ui.ensure_running()
    region(ui.page, f"Host {ui.hosts[0]}").get_by_role("link", name=SUBJECT).wait_for()
    ui.open_view(ui.hosts[0])
    ui.device.press(ui.button("Evacuate…"))
    yield
    ui.device.press(ui.button("Evacuate now"))
    return lambda x: x.host.get_name_label(x.VM.get_resident_on(ui.vm)) != ui.hosts[0]


def view_storage(ui: UiSession) -> Steps:
    yield
    ui.open_view("Storage")
    ui.page.get_by_role("row", name="Storage ").first.wait_for()
    return lambda _: True


def add_shared_storage(ui: UiSession) -> Steps:
    ui.open_view("Storage")
    form = ui.open_form("Add storage")
    ui.device.write(form.get_by_label("Name", exact=True), ui.directory.name)
    ui.device.write(form.get_by_label("NFS share"), str(ui.directory))
    yield
    ui.device.press(form.get_by_role("button", name="Add"))
    return lambda x: len(x.SR.get_by_name_label(ui.directory.name)) == 1


def add_local_storage(ui: UiSession) -> Steps:
    ui.open_view("Storage")
    form = ui.open_form("Add storage")
    ui.device.write(form.get_by_label("Name", exact=True), ui.directory.name)
    ui.device.choose(form.get_by_label("Available on"), ui.hosts[1])
    ui.device.write(form.get_by_label(f"Directory on {ui.hosts[1]}"), str(ui.directory))
    yield
    ui.device.press(form.get_by_role("button", name="Add"))

    def is_added(xenapi: Any) -> bool:
        srs = xenapi.SR.get_by_name_label(ui.directory.name)
        pbds = [xenapi.PBD.get_record(pbd) for sr in srs for pbd in xenapi.SR.get_PBDs(sr)]
        hosts = [xenapi.host.get_name_label(pbd["host"]) for pbd in pbds]
        return hosts == [ui.hosts[1]] and not xenapi.SR.get_shared(srs[0])

    return is_added


def add_network(ui: UiSession) -> Steps:
    ui.open_view("Networks")
    form = ui.open_form("Add network")
    ui.device.write(form.get_by_label("Name", exact=True), ui.directory.name)
    ui.device.choose(form.get_by_label("Type"), "Host-internal")
    yield
    ui.device.press(form.get_by_role("button", name="Add"))
    return lambda x: len(x.network.get_by_name_label(ui.directory.name)) == 1


def add_vlan(ui: UiSession) -> Steps:
    tag = str(10 + len(ui.call_api(lambda x: x.network.get_all())))
    ui.open_view("Networks")
    form = ui.open_form("Add network")
    ui.device.write(form.get_by_label("Name", exact=True), ui.directory.name)
    ui.device.write(form.get_by_label("VLAN ID"), tag)
    yield
    ui.device.press(form.get_by_role("button", name="Add"))
    return lambda x: any(vlan["tag"] == tag for vlan in x.VLAN.get_all_records().values())


def add_user(ui: UiSession) -> Steps:
    ui.open_view("Users")
    ui.device.press(ui.button("Add user, group or token…"))
    form = ui.page.get_by_role("form", name="Add user")
    ui.device.write(form.get_by_label("Name", exact=True), ui.directory.name)
    ui.device.write(form.get_by_label("Password"), "correct horse")
    ui.device.choose(form.get_by_label("Role"), "vm-admin")
    yield
    ui.device.press(form.get_by_role("button", name="Add"))

    def is_added(xenapi: Any) -> bool:
        users = xenapi.subject.get_all_records().values()
        roles = [each["roles"] for each in users if each["subject_identifier"] == ui.directory.name]
        return [xenapi.role.get_name_label(role) for held in roles for role in held] == ["vm-admin"]

    return is_added


def enable_high_availability(ui: UiSession) -> Steps:
    ui.open_view("Pool")
    ui.device.press(ui.button("Enable…"))
    yield
    ui.confirm("Enable")
    return lambda x: all(pool["ha_enabled"] for pool in x.pool.get_all_records().values())


TASKS: Final = (
    find_vm,
    start_vm,
    shut_down_vm,
    power_off_vm,
    open_console,
    migrate_vm,
    create_vm,
    install_vm,
    change_medium,
    edit_vm,
    protect_vm,
    set_preferred_host,
    add_vm_to_group,
    convert_to_template,
    tag_vm,
    clone_vm,
    delete_vm,
    take_snapshot,
    revert_to_snapshot,
    add_disk,
    resize_disk,
    move_disk,
    add_interface,
    start_all_vms,
    tag_all_vms,
    read_history,
    evacuate_host,
    view_storage,
    add_shared_storage,
    add_local_storage,
    add_network,
    add_vlan,
    add_user,
    enable_high_availability,
)
# The tasks that run on installed machines, with alternating input devices. The guests there have no
# operating system that could shut down.
INSTALLED_CASES: Final = tuple(
    (task, (Mouse, Keyboard)[n % 2]) for n, task in enumerate(TASKS) if task is not shut_down_vm
)
