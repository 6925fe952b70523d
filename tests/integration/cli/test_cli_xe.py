"""XenServer's everyday xe commands, typed as its documentation has them, against a pool of
simulated hosts.
"""

import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.support.cli import (
    COMMAND_TIMEOUT_S,
    create_vm,
    environment,
    json_output,
    refusal,
    vmpool,
    xe_on,
)
from tests.support.pool import RunningPool, running_pool, until
from vmpool.client.errors import NotFound, OperationError
from vmpool.client.pool_client import open_client
from vmpool.client.settings import options_from_directory, resolve_target
from vmpool.machine.doctor.pool_state import check_pool

pytestmark = pytest.mark.nats
Xe = Callable[[str], str]
DISKS = (
    '<provision><disk device="0" size="4194304" sr="" bootable="true" type="system"/></provision>'
)


@pytest.fixture(scope="module")
def pool(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningPool]:
    with running_pool(tmp_path_factory.mktemp("xe"), hosts=2) as running:
        yield running


@pytest.fixture
def xe(pool: RunningPool) -> Iterator[Xe]:
    with xe_on(pool) as run:
        yield run


def storage(xe: Xe) -> tuple[str, str]:
    """A default SR, and one with a CD."""
    location = "device-config:location=/srv"
    sr = xe(f"sr-create name-label=disks type=nfs shared=true content-type=user {location}/disks")
    isos = xe(f"sr-create name-label=isos type=nfs shared=true content-type=iso {location}/isos")
    xe(f"pool-param-set uuid={xe('pool-list --minimal')} default-SR={sr}")
    xe(f"vdi-create sr-uuid={isos} name-label=debian.iso virtual-size=4MiB type=user")
    xe(f"sr-scan uuid={sr}")
    return sr, isos


def installed(xe: Xe, sr: str) -> str:
    """A VM from a template that describes its disk."""
    template = xe("vm-create name-label=debian memory-static-max=96MiB")
    xe(f"vm-param-set uuid={template} is-a-template=true other-config:disks='{DISKS}'")
    assert xe("template-list name-label=debian --minimal") == template
    return xe(f"vm-install template=debian new-name-label=web sr-uuid={sr}")


def test_a_vms_life_as_an_administrator_of_xenserver_types_it(xe: Xe) -> None:
    sr, isos = storage(xe)
    web = installed(xe, sr)
    assert "vm-name-label ( RO): web" in xe(f"vm-disk-list uuid={web}")
    xe(
        f"vm-memory-limits-set uuid={web} static-min=64MiB dynamic-min=96MiB dynamic-max=96MiB static-max=128MiB"
    )
    xe(f"vm-param-set uuid={web} memory-overcommit=16MiB")
    assert xe(f"vm-list uuid={web} params=memory-overcommit --minimal") == str(16 << 20)
    network = xe("network-list --minimal").split(",")[0]
    pif, office = (
        xe("pif-list device=eth0 --minimal").split(",")[0],
        xe("network-create name-label=office"),
    )
    made = xe(f"pool-vlan-create pif-uuid={pif} network-uuid={office} vlan=5")
    assert xe(f"pif-list network-uuid={office} --minimal").count(",") == made.count(",")
    other = xe("network-create name-label=other")
    vlan = xe(f"vlan-create pif-uuid={pif} network-uuid={other} vlan=6")
    xe(f"vlan-destroy uuid={vlan}")
    vif = xe(f"vif-create vm-uuid={web} network-uuid={network} device=0 mac=random")
    assert xe(f"vm-vif-list uuid={web} --minimal") == vif
    xe(f"vm-start uuid={web}")
    xe(f"vm-disk-add uuid={web} disk-size=4MiB device=1")
    assert xe(f"vbd-list vm-uuid={web} type=Disk currently-attached=true --minimal").count(",") == 1
    xe(f"vm-shutdown uuid={web} force=true")

    xe(f"vm-cd-add uuid={web} cd-name=debian.iso device=3")
    xe(f"vm-cd-eject uuid={web}")
    assert "empty ( RO): true" in xe(f"vm-cd-list uuid={web}")
    xe(
        f"vm-cd-insert uuid={web} cd-name={xe('cd-list name-label=debian.iso params=name-label --minimal')}"
    )

    before = xe(f"vm-snapshot uuid={web} new-name-label=before")
    assert xe(f"snapshot-list snapshot-of={web} --minimal") == before
    xe(f"snapshot-revert snapshot-uuid={before}")
    xe(f"snapshot-uninstall snapshot-uuid={before} force=true")
    assert xe("snapshot-list --minimal") == ""

    xe(f"vm-clone uuid={web} new-name-label=web-2")
    xe(f"vm-copy vm=web new-name-label=web-3 sr-uuid={sr}")
    xe("vm-start --multiple")
    assert xe("vm-list power-state=running params=name-label --minimal").count(",") == 2
    xe("vm-uninstall power-state=running --multiple force=true")
    assert xe("vm-list --minimal") == ""
    assert xe(f"vdi-list sr-uuid={sr} managed=true --minimal") == ""
    until(lambda: not xe(f"vdi-list sr-uuid={sr} --minimal"), what="the base image is deleted")
    assert xe(f"vdi-list sr-uuid={isos} params=name-label --minimal") == "debian.iso"


def test_hosts_disks_and_tasks_as_an_administrator_of_xenserver_types_it(xe: Xe) -> None:
    host = xe("host-list name-label=host1 --minimal")
    xe(f"host-disable uuid={host}")
    xe(f"host-evacuate uuid={host}")
    assert xe(f"host-param-get uuid={host} param-name=enabled") == "false"
    xe("host-enable host=host1")
    sr = xe("sr-create name-label=more type=nfs device-config:location=/srv/more")
    disk = xe(f"vdi-create sr-uuid={sr} name-label=data type=user virtual-size=4MiB")
    xe(f"vdi-resize uuid={disk} disk-size=8MiB")
    assert xe(f"vdi-param-get uuid={disk} param-name=virtual-size") == str(8 << 20)
    xe(f"vdi-destroy uuid={disk}")
    task = xe("task-create label=mine description=")
    assert xe("task-list name-label=mine --minimal") == task
    xe(f"task-cancel uuid={task}")


def test_a_vm_goes_through_a_compressed_file(xe: Xe, tmp_path: Path) -> None:
    xe("vm-create name-label=packed")
    assert xe(f"vm-export vm=packed filename={tmp_path}/vm.xva compress=true") == "Export succeeded"
    assert (tmp_path / "vm.xva").read_bytes().startswith(b"\x1f\x8b")
    copy = xe(f"vm-import filename={tmp_path}/vm.xva")
    assert xe(f"vm-param-get uuid={copy} param-name=name-label") == "packed"
    xe(f"vm-export vm={copy} filename={tmp_path}/what.xva metadata=true")
    assert xe(f"vm-import filename={tmp_path}/what.xva metadata=true") not in {"", copy}


def test_a_vm_that_cannot_be_exported_does_not_stop_the_other_exports(
    xe: Xe, tmp_path: Path
) -> None:
    first, _, last = (xe("vm-create name-label=mixed") for _ in range(3))
    for vm in (first, last):
        xe(f"vm-param-set uuid={vm} blocked-operations:export=no")
    with pytest.raises(OperationError, match="2 of 3 failed"):
        xe(f"vm-export name-label=mixed filename={tmp_path}/vm.xva --multiple")
    assert len(list(tmp_path.iterdir())) == 1


def test_a_link_named_xe_takes_the_commands_alone(pool: RunningPool, tmp_path: Path) -> None:
    link = tmp_path / "xe"
    link.write_text(f"#!{sys.executable}\nfrom vmpool.cli.app import main\nmain()\n")
    link.chmod(0o755)
    options = ["-s", pool.server, "-u", pool.user, "-pwf", f"{pool.data}/password"]

    def run(*words: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [link, *words, *options],
            capture_output=True,
            text=True,
            timeout=COMMAND_TIMEOUT_S,
            check=False,
            env=environment(tmp_path),
        )

    done = run("host-list", "params=name-label", "--minimal")
    assert (done.stdout, done.stderr, done.returncode) == ("host1,host2\n", "", 0)
    assert run("vm-strat").returncode == 1


def test_a_vm_that_is_set_to_autostart_does_so_because_the_pool_allows_it(
    pool: RunningPool,
) -> None:
    vmpool(pool, "vm", "create", "auto")
    assert json_output(pool, "vm", "set", "auto", "--autostart")["pool_changed"] is True
    assert json_output(pool, "vm", "set", "auto", "--autostart")["pool_changed"] is False
    assert json_output(pool, "vm", "show", "auto")["other_config"]["auto_poweron"] == "true"
    assert "does not start" in vmpool(pool, "vm", "set", "auto", "--no-autostart").stdout
    assert "Quiescing is off" in vmpool(pool, "vm", "set", "auto", "--no-quiesce").stdout
    kept = vmpool(pool, "vm", "set", "auto", "--prefer", "host2,host1", "--only-on", "host2")
    assert kept.stdout == "auto prefers host2,host1.\nauto runs only on host2.\n"
    assert "allowed-hosts" in refusal(pool, "vm", "start", "auto", "--on", "host1")
    assert "auto_poweron" not in json_output(pool, "vm", "show", "auto")["other_config"]


def test_settings_are_changed_and_shown_by_their_names(pool: RunningPool) -> None:
    vmpool(pool, "pool", "set", "return-after-s=60", "ha-storm-share=1")
    vmpool(pool, "pool", "set", "ha-storm-share=")
    held = json_output(pool, "pool", "set")
    assert (held["return-after-s"], held["ha-storm-share"]) == ("60", "")
    shown = vmpool(pool, "pool", "set").stdout
    assert "return-after-s" in shown
    assert "alert-secrets" not in shown
    create_vm(pool, "web")
    assert "login:" in vmpool(pool, "vm", "set", "web", "backup-expect=login:").stdout
    assert "did you mean return-after-s?" in refusal(
        pool, "pool", "set", "return_after_s=1", code=2
    )


def test_the_doctor_asks_the_pool_of_its_machine(pool: RunningPool) -> None:
    with open_client(resolve_target(options_from_directory(pool.data))) as client:
        client.call("subject.create", {"subject_identifier": "admins", "other_config": {}})
    assert any(x.text.startswith("admins is treated as a group") for x in check_pool(pool.data))


def test_snapshots_and_templates_are_not_listed_as_halted_vms(pool: RunningPool, xe: Xe) -> None:
    xe("vm-create name-label=kept")
    xe("vm-snapshot vm=kept new-name-label=of-kept")
    vmpool(pool, "vm", "create", "mould", "--template")
    listed = {
        kind: vmpool(pool, "vm", "list", *kind).stdout
        for kind in ((), ("--templates",), ("--snapshots",))
    }
    assert "of-kept" not in listed[()] + listed["--templates",]
    assert ["of-kept", "kept"] in [line.split()[:2] for line in listed["--snapshots",].splitlines()]
    assert ["mould", "template"] in [
        line.split()[:2] for line in listed["--templates",].splitlines()
    ]


def test_a_name_means_a_vm_or_its_snapshot_as_the_command_says(pool: RunningPool, xe: Xe) -> None:
    web = xe("vm-create name-label=twin")
    snapshot = xe("vm-snapshot vm=twin new-name-label=twin")
    xe("vm-snapshot vm=twin new-name-label=only-a-snapshot")
    xe("vm-start vm=twin")
    assert xe("vm-list name-label=twin power-state=running --minimal") == web
    assert json_output(pool, "vm", "show", "twin")["uuid"] == web
    xe("vm-shutdown vm=twin force=true")
    with pytest.raises(NotFound):
        xe("vm-uninstall vm=only-a-snapshot force=true")
    xe("snapshot-uninstall uuid=twin force=true")
    assert snapshot not in xe("snapshot-list --minimal")
    xe(f"vm-uninstall uuid={web} force=true")


def test_srs_are_listed_with_their_host(xe: Xe) -> None:
    one = xe(
        f"sr-create host-uuid={xe('host-list name-label=host2 --minimal')} name-label=one"
        " type=file device-config:location=/srv/one"
    )
    assert "host ( RO): host2" in xe(f"sr-list uuid={one}")
    assert xe("sr-list name-label='Shared storage' params=host --minimal") == "<shared>"


def test_a_rate_limit_is_set_as_on_xenserver_and_an_ignored_value_is_named(
    pool: RunningPool, xe: Xe, capsys: pytest.CaptureFixture[str]
) -> None:
    vm = xe("vm-create name-label=noisy memory-static-max=96MiB")
    network = xe("network-list --minimal").split(",")[0]
    vif = xe(f"vif-create vm-uuid={vm} network-uuid={network} device=0")
    xe(f"vif-param-set uuid={vif} qos_algorithm_type=ratelimit qos_algorithm_params:kbps=100")
    assert "limited to 100 KiB/s" in vmpool(pool, "vm", "show", "noisy").stdout
    assert capsys.readouterr().err == ""
    xe(f"vif-param-set uuid={vif} qos_algorithm_params:kpbs=100")
    assert "(kpbs) is stored but has no effect" in capsys.readouterr().err
    xe(f"vm-destroy uuid={vm}")
