"""The checks of one host: start, consoles, accelerator, confinement, hot-plug and suspend."""

from contextlib import closing
from functools import partial
from typing import Final

from pool_master.core.schema.default_records import PLAIN_VBD
from shared.hardware.host_facts import KVM, UNCONFINED
from shared.xenapi.validation import Area
from vmpool.client.api import Fields, api
from vmpool.client.disks import create_disk
from vmpool.client.lookup import GRAPHICAL_CONSOLE, consoles_of
from vmpool.validation.checks import Check, CheckFailed, CheckSkipped, Context, Series, sentence
from vmpool.validation.guest import DISK_BYTES, RESPONSE_TIMEOUT_S, Records, vif_record
from vmpool.validation.inventory import HostInfo
from vmpool.validation.plan import Place
from vmpool.validation.probe import Probe

START: Final = "start"
CONSOLE: Final = "text console"
# The first checks of a host. Unless they pass, the host is not used for further checks.
ESSENTIAL_CHECKS: Final = (START, CONSOLE)
_RFB_GREETING: Final = b"RFB "
_PLUGGED_DEVICE: Final = 1


def host_series(host: HostInfo, place: Place) -> Series:
    """Return the checks of a host, which use one guest at `place`."""
    steps = _HostSteps(host, place)
    remedy = (
        f"Run `vmpool doctor` on {host.name}, and see `journalctl -u vmpool-agent -u libvirtd` "
        "there."
    )
    check = partial(Check, area=Area.HOST, subject=host.name, remedy=remedy, needs=(CONSOLE,))
    checks = (
        check(name=START, action=steps.start, needs=()),
        check(name=CONSOLE, action=steps.text_console, needs=(START,)),
        check(name="graphical console", action=steps.graphical_console, needs=(START,)),
        check(name="accelerator", action=steps.accelerator),
        check(name="confinement", action=steps.confinement),
        check(name="disk hot-plug", action=steps.plug_disk),
        check(name="NIC hot-plug", action=steps.plug_nic),
        check(name="suspend and resume", action=steps.suspend),
    )
    return Series(checks, (host.ref,))


class _HostSteps:
    _probe: Probe

    def __init__(self, host: HostInfo, place: Place) -> None:
        self._host, self._place, self._network = host, place, ""

    def start(self, context: Context) -> str:
        if self._host.has_internal_networks:
            self._network = _create_isolated_network(context)
        self._probe = Probe.create(context, self._place, [self._network] if self._network else [])
        self._probe.start()
        return f"a VM with the default hardware has started, with its disk on {self._place.sr_name}"

    def text_console(self, _context: Context) -> str:
        self._probe.wait_for_boot()
        self._probe.write()
        return "the guest has booted, and responds"

    def graphical_console(self, context: Context) -> str:
        location = consoles_of(context.client, self._probe.vm).get(GRAPHICAL_CONSOLE)
        if location is None:
            raise CheckFailed("the VM has no graphical console")
        with closing(context.client.open_console_socket(location)) as console:
            console.settimeout(RESPONSE_TIMEOUT_S)
            with console.makefile("rb") as stream:
                if stream.read(len(_RFB_GREETING)) != _RFB_GREETING:
                    raise CheckFailed("the VM's VNC server has not responded")
        return "the VM's VNC server responds"

    def accelerator(self, _context: Context) -> str:
        virtualization = self._host.virtualization
        if virtualization.accelerator != KVM:
            reason = f"guests are emulated, so KVM was not tested: {virtualization.cause}"
            raise CheckSkipped(reason, sentence(virtualization.remedy or "enable KVM"))
        return "the guest has booted under KVM"

    def confinement(self, _context: Context) -> str:
        confinement = self._host.virtualization.confinement
        if confinement in {UNCONFINED, ""}:
            raise CheckSkipped(
                "guests run without AppArmor or SELinux, so no confinement was tested",
                "Enable AppArmor, remove security_driver from /etc/libvirt/qemu.conf, and restart "
                "libvirtd.",
            )
        return f"the guest has booted under {confinement}"

    def plug_disk(self, context: Context) -> str:
        console, device = self._probe.console, _PLUGGED_DEVICE
        name = f"validation on {self._host.name}"
        vdi = create_disk(
            context.client, name, DISK_BYTES, sr=self._place.sr, job=self._place.owner(context.job)
        )
        # The disk must outlast the guest, which may fail to release it.
        context.cleanups.insert(0, lambda client: api(client).VDI.destroy(vdi))
        fields = {"VM": self._probe.vm, "VDI": vdi, "userdevice": str(device)}
        vbd = context.api.VBD.create(PLAIN_VBD | fields)
        context.tasks.VBD.plug(vbd)
        console.wait_until(lambda status: device in status.disks, "found the new disk")
        records = Records(owner=device, disk=device)
        console.write_records(records)
        console.verify_records(records)
        context.tasks.VBD.unplug(vbd)
        context.api.VBD.destroy(vbd)
        self._probe.verify()
        return "the guest has written to a plugged disk, and has released it"

    def plug_nic(self, context: Context) -> str:
        if not self._network:
            raise CheckSkipped(
                "the host cannot create an isolated network for the NIC",
                "Run the agent as root.",
            )
        record = vif_record(self._probe.vm, self._network, _PLUGGED_DEVICE)
        vif = context.client.call("VIF.create", record)
        context.tasks.VIF.plug(vif)
        mac = context.api.VIF.get_MAC(vif).lower()
        self._probe.console.wait_until(lambda status: mac in status.nics, "found the new NIC")
        context.tasks.VIF.unplug(vif)
        context.api.VIF.destroy(vif)
        self._probe.verify()
        return "the guest has found a plugged NIC, and has released it"

    def suspend(self, context: Context) -> str:
        before = self._probe.console.status()
        self._probe.console.close()
        context.tasks.VM.suspend(self._probe.vm)
        context.tasks.VM.resume_on(self._probe.vm, self._host.ref, False, False)
        self._probe.verify_uninterrupted(before)
        return "the guest has continued with its memory and its records"


def _create_isolated_network(context: Context) -> str:
    record: Fields = {
        "name_label": "validation",
        "name_description": "Temporary isolated network of a validation",
        "MTU": 1500,
        "other_config": {},
        "tags": [],
    }
    network = context.api.network.create_for_job(record, context.job.purpose.value, context.job.id)
    context.defer(lambda client: api(client).network.destroy(network))
    return network
