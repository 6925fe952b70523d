"""`MachineLuns` against LIO, with two hosts that each have two paths.

The tests share the machines. Each starts with empty LUNs and no key. A login is slow, so the hosts
stay connected between the tests, unless a test asks for `new_host`.
"""

import asyncio
from collections.abc import AsyncIterator, Iterator
from typing import Final

import pytest
from msgspec.structs import replace

from deploy.lab.preflight import lab_unavailable_reason
from host_agent.shell.ports.luns import KeyNotRegistered
from shared.storage.luns import (
    IscsiTarget,
    LunContent,
    LunFault,
    LunsFound,
    Reservation,
    check_new_lun,
)
from shared.xenapi.errors import XenApiError
from tests.contract.storage.lun_hosts import (
    DEVICE,
    KEY_1,
    KEY_2,
    LUN_SIZE,
    SR,
    SR_UUID,
    TARGET,
    Host,
    check_preemption,
    eventually,
)
from tests.support.linux.network import STORAGE_NETWORKS, Network
from tests.support.linux.san import (
    CHAP_PASSWORD,
    CHAP_USER,
    LIO,
    PORTAL_GROUP,
    PORTALS,
    TARGET_IQN,
    San,
    initiator_name,
    running_san,
    scsi_id,
)

pytestmark = [pytest.mark.nightly, pytest.mark.lab]

PORTAL_A, PORTAL_B = (f"{portal}:3260" for portal in PORTALS)
SECOND_SR: Final = replace(
    SR, sr_uuid=SR_UUID.replace("0f", "1f"), device_config=TARGET | {"SCSIid": scsi_id(1)}
)


@pytest.fixture(scope="module")
def san(tmp_path_factory: pytest.TempPathFactory) -> Iterator[San]:
    if reason := lab_unavailable_reason():
        pytest.skip(reason)
    with running_san(tmp_path_factory.mktemp("san"), lun_sizes=(LUN_SIZE, LUN_SIZE)) as running:
        for machine in running.hosts:
            Host(machine).start_agent()
        yield running


@pytest.fixture
async def hosts(san: San) -> AsyncIterator[tuple[Host, ...]]:
    hosts = tuple(map(Host, san.hosts))
    yield hosts
    for host in hosts:
        host.machine.set_connected(*STORAGE_NETWORKS, is_connected=True)
    for host in hosts:
        assert "Traceback" not in (log := host.machine.check("cat /run/remote-luns.log")), log
        if SR.sr_uuid in {storage.sr_uuid for storage in host.luns.connected()}:
            await host.wait_for_paths(True, True)
            for key in (await host.luns.reservation(SR)).keys:
                await host.luns.register(SR, key)
                await host.luns.unregister(SR, key)
    write_lun(san, "")


@pytest.fixture
async def new_host(hosts: tuple[Host, ...]) -> Host:
    """Return the first host, without any session."""
    host = hosts[0]
    for storage in host.luns.connected():
        await host.luns.disconnect(storage)
    assert host.session_count() == 0
    assert host.machine.check("ls /etc/multipath/conf.d 2>/dev/null || true") == ""
    return host


def write_lun(san: San, script: str, number: int = 0) -> None:
    """Run a script on the target that changes the file $lun, whose ends then replace those of a LUN."""
    san.target.check(
        f"lun=/run/image; rm -f $lun; truncate -s {LUN_SIZE} $lun\n{script}\n"
        f"for n in 0 15; do dd if=$lun of=/dev/ubd{'bc'[number]} bs=4M count=1 skip=$n seek=$n "
        "oflag=direct; done"
    )


def volume_group_script(name: str) -> str:
    return (
        f"modprobe -a loop dm-mod; loop=$(losetup --show -f $lun); vgcreate {name} $loop\n"
        f"lvcreate -an -Zn -L4M -n disk {name}; losetup -d $loop"
    )


async def test_probes_list_targets_and_luns_and_leave_nothing(new_host: Host) -> None:
    before = new_host.machine.check("find /etc/iscsi -type f | xargs md5sum")
    assert new_host.luns.initiator_name() == initiator_name(new_host.machine)
    assert set(new_host.luns.capabilities()) == {"sr-lvmoiscsi", "sr-lvmohba"}
    assert await new_host.probe({"target": PORTALS[0]}) == LunsFound(
        targets=tuple(IscsiTarget(iqn=TARGET_IQN, portal=x) for x in (PORTAL_A, PORTAL_B))
    )
    found = await new_host.probe(TARGET)
    assert [(x.number, x.scsi_id, x.vendor, x.size, x.path_count) for x in found.luns] == [
        (number, scsi_id(number), "LIO-ORG", LUN_SIZE, 2) for number in (0, 1)
    ], found
    assert {(x.content, x.is_in_use, x.reservation) for x in found.luns} == {
        (LunContent.EMPTY, False, Reservation())
    }
    assert new_host.session_count() == 0
    assert new_host.machine.check("find /etc/iscsi -type f | xargs md5sum") == before


@pytest.mark.parametrize(
    ("change", "fault"),
    [
        ({"chappassword": "a-wrong-password"}, LunFault.LOGIN),
        ({"chapuser": "", "chappassword": ""}, LunFault.LOGIN),
        ({"port": "3261"}, LunFault.UNREACHABLE),
        ({"target": Network.STORAGE_A.address(99)}, LunFault.UNREACHABLE),
        ({"targetIQN": "iqn.2026-12.example:other"}, LunFault.UNKNOWN_TARGET),
        ({"SCSIid": scsi_id(7)}, LunFault.UNKNOWN_LUN),
    ],
)
async def test_invalid_input_gets_the_error_code_of_xenserver(
    new_host: Host, change: dict[str, str], fault: LunFault
) -> None:
    config = SR.device_config | change
    if fault is LunFault.LOGIN:
        assert (await new_host.probe(config)).error[:1] == (fault,)
    with pytest.raises(XenApiError, match=fault):
        await new_host.luns.connect(replace(SR, device_config=config))
    assert new_host.session_count() == 0


async def test_a_wrong_password_is_refused_although_a_session_exists(
    hosts: tuple[Host, ...],
) -> None:
    await hosts[0].luns.connect(SR)
    wrong = SECOND_SR.device_config | {"chappassword": "a-wrong-password"}
    with pytest.raises(XenApiError, match=LunFault.LOGIN):
        await hosts[0].luns.connect(replace(SECOND_SR, device_config=wrong))
    assert hosts[0].session_count() == 2


async def test_a_discovery_can_require_a_password(san: San, hosts: tuple[Host, ...]) -> None:
    directory = f"{LIO}/iscsi/discovery_auth"
    san.target.check(
        f"cd {directory}; echo -n {CHAP_USER} >userid; echo -n {CHAP_PASSWORD} >password\n"
        "echo 1 >enforce_discovery_auth"
    )
    try:
        assert (await hosts[0].probe({"target": PORTALS[0]})).error[:1] == (LunFault.LOGIN,)
        assert len((await hosts[0].probe(TARGET | {"targetIQN": ""})).targets) == 2
    finally:
        san.target.check(f"echo 0 >{directory}/enforce_discovery_auth")


async def test_the_password_is_on_no_command_line_and_on_no_disk(new_host: Host) -> None:
    machine = new_host.machine
    machine.check(
        "mkdir -p /run/wrappers; cd /run/wrappers\n"
        """printf '#!/bin/sh\\necho "$@" >>/run/argv; exec /usr/sbin/iscsiadm "$@"' >iscsiadm\n"""
        "chmod +x iscsiadm"
    )
    await new_host.luns.connect(SR)
    assert "--login" in machine.check("rm /run/wrappers/iscsiadm; cat /run/argv")
    search = f"grep -rls {CHAP_PASSWORD} /run/argv /etc/iscsi /etc/multipath /run/vmpool"
    assert machine.check(f"stat -c '%a %n' $({search})").split() == [
        *("600", f"/run/vmpool/luns/{SR_UUID}.json")
    ]


@pytest.mark.parametrize(
    ("script", "content", "description"),
    [
        ("mkfs.ext4 -q $lun", LunContent.OTHER, "a file system (ext4)"),
        ("echo x | dd of=$lun bs=1k seek=65535 conv=notrunc", LunContent.OTHER, "unknown format"),
        (
            r"printf '\15\320\1\300' | dd of=$lun bs=1M seek=1 conv=notrunc",
            LunContent.VMFS,
            "a VMFS datastore",
        ),
        (volume_group_script(f"VG_XenStorage-{SR_UUID}"), LunContent.XENSERVER_SR, "XenServer SR"),
        (volume_group_script(f"vmpool-{SECOND_SR.sr_uuid}"), LunContent.SR, SECOND_SR.sr_uuid),
    ],
    ids=["ext4", "tail", "vmfs", "xenserver", "vmpool"],
)
async def test_the_content_of_a_lun_is_named_and_can_be_erased(
    san: San, hosts: tuple[Host, ...], *, script: str, content: LunContent, description: str
) -> None:
    write_lun(san, script)
    luns = hosts[0].luns
    await luns.connect(SR)
    lun = await luns.inspect(SR)
    assert lun.content == content
    with pytest.raises(XenApiError, match=LunFault.IN_USE) as refusal:
        check_new_lun(lun, SR.device_config)
    assert description in str(refusal.value)
    check_new_lun(lun, {"erase": scsi_id(0)})
    await luns.erase(SR)
    assert (await luns.inspect(SR)).content is LunContent.EMPTY


async def test_a_mounted_or_reserved_lun_is_always_refused(
    san: San, hosts: tuple[Host, ...]
) -> None:
    write_lun(san, "mkfs.ext4 -q $lun 4M")
    first, second = hosts
    await first.join(KEY_1)
    with pytest.raises(XenApiError, match="reserved by other hosts"):
        check_new_lun((await second.probe(SR.device_config)).luns[0], {"erase": scsi_id(0)})
    first.machine.check(f"mount {DEVICE} /mnt")
    settings = f"/etc/multipath/conf.d/vmpool-{scsi_id(0)}.conf"
    try:
        with pytest.raises(XenApiError, match="is mounted"):
            check_new_lun(await first.luns.inspect(SR), {"erase": scsi_id(0)}, (KEY_1,))
        with pytest.raises(XenApiError, match=LunFault.IN_USE):
            await first.luns.disconnect(SR)
        # Without vmpool's file, the mounted multipath device is one of the machine's own.
        first.machine.check(f"mv {settings} /run/settings")
        with pytest.raises(XenApiError, match="is mounted"):
            await first.luns.connect(replace(SR, sr_uuid=SECOND_SR.sr_uuid))
        first.machine.check(f"test ! -e {settings}")
    finally:
        first.machine.check(f"[ ! -e /run/settings ] || mv /run/settings {settings}; umount /mnt")


async def test_the_volume_groups_on_other_luns_are_not_activated(san: San, new_host: Host) -> None:
    write_lun(san, volume_group_script("foreign"), number=1)
    try:
        await new_host.luns.connect(SR)
        assert "foreign" not in new_host.machine.check("udevadm settle; dmsetup ls")
    finally:
        write_lun(san, "", number=1)


async def test_two_srs_share_the_sessions_of_a_target(hosts: tuple[Host, ...]) -> None:
    host = hosts[0]
    await host.luns.connect(SECOND_SR)
    assert await host.luns.connect(SR) == DEVICE
    await host.luns.disconnect(SECOND_SR)
    assert host.session_count() == 2
    assert host.can_write()


async def test_only_hosts_with_a_key_can_write(hosts: tuple[Host, ...]) -> None:
    first, second = hosts
    await first.join(KEY_1)
    await second.luns.connect(SR)
    assert (first.writable_paths(), second.writable_paths()) == (2, 0)
    with pytest.raises(KeyNotRegistered):
        await second.luns.preempt(SR, KEY_2, KEY_1)
    await second.luns.register(SR, KEY_2)
    assert await first.luns.reservation(SR) == Reservation(keys=(KEY_1, KEY_2), is_held=True)
    await first.luns.unregister(SR, KEY_1)
    assert await first.luns.reservation(SR) == Reservation(keys=(KEY_2,), is_held=True)
    assert (first.writable_paths(), second.writable_paths()) == (0, 2)
    capabilities = second.machine.check(f"sg_persist --in --report-capabilities {DEVICE}")
    assert "(PTPL_A): 1" in capabilities


async def test_a_preempted_host_writes_again_only_with_a_new_key(hosts: tuple[Host, ...]) -> None:
    await check_preemption(hosts)


async def test_a_reservation_of_another_type_is_replaced(hosts: tuple[Host, ...]) -> None:
    first, second = hosts
    await second.luns.connect(SR)
    second.machine.check(
        f"out() {{ sg_persist --out $* {DEVICE} || sg_persist --out $* {DEVICE}; }}\n"
        "out -I --param-sark=abc; out --reserve --param-rk=abc --prout-type=5"
    )
    await first.join(KEY_1)
    assert await first.luns.reservation(SR) == Reservation(keys=(0xABC, KEY_1), is_held=False)
    await first.luns.preempt(SR, KEY_1, 0xABC)
    assert await first.luns.reservation(SR) == Reservation(keys=(KEY_1,), is_held=True)


async def join_with_a_late_path(host: Host) -> None:
    """Register KEY_1 while path B is down, and then bring that path up without a key."""
    host.machine.set_connected(Network.STORAGE_B, is_connected=False)
    await host.join(KEY_1)
    assert [(x.name, x.is_up) for x in await host.luns.paths(SR)] == [
        *((PORTAL_A, True), (PORTAL_B, False))
    ]
    host.machine.set_connected(Network.STORAGE_B, is_connected=True)

    async def is_restored() -> bool:
        await host.luns.restore_paths(SR)
        return all(path.is_up for path in await host.luns.paths(SR))

    await eventually(is_restored)


async def test_the_next_agent_registers_a_path_that_appears_later(new_host: Host) -> None:
    host = new_host
    await join_with_a_late_path(host)
    assert host.registration_count() == 1
    host.start_agent()
    assert await host.luns.register_paths(SR, KEY_1)
    assert (host.registration_count(), host.writable_paths()) == (2, 2)
    await host.wait_for_paths(True, True)


@pytest.mark.parametrize("is_agent_killed", [False, True])
async def test_a_new_path_does_not_undo_a_concurrent_preemption(
    hosts: tuple[Host, ...], new_host: Host, *, is_agent_killed: bool
) -> None:
    first, second = new_host, hosts[1]
    await join_with_a_late_path(first)
    await second.join(KEY_2)
    kill = '/usr/bin/sg_persist "$@"; /usr/bin/sg_persist "$@"; kill -9 $PPID' * is_agent_killed
    wait = "touch /run/waiting; until [ -e /run/go ]; do sleep 0.1; done; rm /run/go /run/waiting"
    first.before_registration(f"{wait}; {kill or 'true'}")
    registration = asyncio.ensure_future(first.luns.register_paths(SR, KEY_1))
    await asyncio.to_thread(first.machine.check, "until [ -e /run/waiting ]; do sleep 0.1; done")
    await second.luns.preempt(SR, KEY_2, KEY_1)
    first.machine.check("touch /run/go")
    if is_agent_killed:
        with pytest.raises((EOFError, OSError)):
            await registration
        assert KEY_1 in (await second.luns.reservation(SR)).keys
        assert not first.can_write()
        first.machine.check("rm /run/remote-luns.pid")
        first.start_agent()
        registration = asyncio.ensure_future(first.luns.register_paths(SR, KEY_1))
    assert not await registration
    assert (await second.luns.reservation(SR)).keys == (KEY_2,)
    assert first.writable_paths() == 0


async def test_a_registration_is_reported_until_its_command_has_ended(
    hosts: tuple[Host, ...],
) -> None:
    host = hosts[0]
    await host.luns.connect(SR)
    host.before_registration("touch /run/waiting; until rm /run/go; do sleep 1; done 2>/dev/null")
    registration = asyncio.ensure_future(host.luns.register(SR, KEY_1))
    await asyncio.to_thread(host.machine.check, "until rm /run/waiting; do sleep 0.5; done")
    host.start_agent()
    with pytest.raises((EOFError, OSError)):
        await registration
    assert (await host.luns.reservation(SR)).is_registering
    host.machine.check("touch /run/go")

    async def has_ended() -> bool:
        return not (await host.luns.reservation(SR)).is_registering

    await eventually(has_ended)


@pytest.mark.parametrize("has_outage", [True, False])
async def test_a_lun_that_gets_the_number_of_the_srs_lun_is_not_used(
    san: San, hosts: tuple[Host, ...], *, has_outage: bool
) -> None:
    host = hosts[0]
    access = f"{PORTAL_GROUP}/acls/{initiator_name(host.machine)}"

    def map_luns(*numbers: int) -> None:
        links = (f"ln -s {PORTAL_GROUP}/lun/lun_{x} lun_{n}/lun" for n, x in enumerate(numbers))
        san.target.check("\n".join((f"cd {access}; rm lun_[01]/lun", *links)))

    async def has_multipathd_failed_both_paths() -> bool:
        # multipathd does not notice a shorter outage, and then does not check the LUN's identity.
        states = host.machine.check("multipathd show paths raw format '%t %T'")
        return states.count("failed faulty") == 2

    async def is_unmapped() -> bool:
        return not host.machine.check(f"ls /sys/block/$(basename $(realpath {DEVICE}))/slaves")

    async def is_restored() -> bool:
        await host.luns.restore_paths(SR)
        return [path.is_up for path in await host.luns.paths(SR)] == [True, True]

    await host.luns.connect(SR)
    # As a volume does, this keeps multipathd from removing the device together with its paths.
    host.machine.check(f"dmsetup create volume --table '0 8 linear {DEVICE} 0'")
    if has_outage:
        host.machine.set_connected(*STORAGE_NETWORKS, is_connected=False)
        await eventually(has_multipathd_failed_both_paths)
    map_luns(1, 0)
    try:
        host.machine.set_connected(*STORAGE_NETWORKS, is_connected=True)
        if not has_outage:
            with pytest.raises(XenApiError, match="to another LUN"):
                await host.luns.register(SR, KEY_1)
        await eventually(is_unmapped)
        assert "No SPC-3" in san.target.check(f"cat {LIO}/core/iblock_0/lun1/pr/res_holder")
    finally:
        map_luns(0, 1)
        await eventually(is_restored)
        host.machine.check("dmsetup remove --retry volume")


async def test_writes_survive_one_failed_path_and_fail_without_any(hosts: tuple[Host, ...]) -> None:
    host = hosts[0]
    await host.join(KEY_1)
    host.machine.set_connected(Network.STORAGE_A, is_connected=False)
    assert host.can_write()
    await host.wait_for_paths(False, True)
    assert await host.luns.register_paths(SR, KEY_1)
    host.machine.set_connected(Network.STORAGE_B, is_connected=False)
    assert not host.can_write()
    assert await host.luns.connect(SR) == DEVICE
    with pytest.raises(XenApiError, match="no working path"):
        await host.luns.reservation(SR)
    host.machine.set_connected(*STORAGE_NETWORKS, is_connected=True)
    await host.wait_for_paths(True, True)
    assert host.writable_paths() == 2


async def test_a_key_is_removed_although_one_of_its_paths_is_down(hosts: tuple[Host, ...]) -> None:
    host = hosts[0]
    await host.join(KEY_1)
    host.machine.set_connected(Network.STORAGE_B, is_connected=False)
    await host.wait_for_paths(True, False)
    await host.luns.unregister(SR, KEY_1)
    assert await host.luns.reservation(SR) == Reservation()


async def test_sessions_survive_a_restart_of_iscsid_and_a_new_password(
    san: San, hosts: tuple[Host, ...]
) -> None:
    host = hosts[0]
    await host.join(KEY_1)
    host.machine.check(
        "kill -9 $(pidof iscsid); sleep 1; setsid iscsid --foreground >/var/log/iscsid.log 2>&1 &"
    )
    host.machine.set_connected(Network.STORAGE_B, is_connected=False)
    await host.wait_for_paths(True, False)
    host.machine.set_connected(Network.STORAGE_B, is_connected=True)
    await host.wait_for_paths(True, True)
    password_file = f"{PORTAL_GROUP}/acls/{initiator_name(host.machine)}/auth/password"
    host.machine.set_connected(Network.STORAGE_B, is_connected=False)
    await host.wait_for_paths(True, False)
    san.target.check(f"echo -n the-next-password >{password_file}")
    try:
        host.machine.set_connected(Network.STORAGE_B, is_connected=True)
        config = SR.device_config | {"chappassword": "the-next-password"}
        await host.luns.connect(replace(SR, device_config=config))
        await host.wait_for_paths(True, True)
        assert await host.luns.register_paths(SR, KEY_1)
        assert host.writable_paths() == 2
    finally:
        san.target.check(f"echo -n {CHAP_PASSWORD} >{password_file}")
        await host.luns.connect(SR)


async def test_an_hba_sr_uses_the_machines_sessions_and_leaves_them(
    new_host: Host,
) -> None:
    node = f"iscsiadm -m node -T {TARGET_IQN}"
    settings = {"authmethod": "CHAP", "username": CHAP_USER, "password": CHAP_PASSWORD}
    new_host.machine.check(
        f"iscsiadm -m discovery -t sendtargets -p {PORTALS[0]}\n"
        + "".join(
            f"{node} -o update -n node.session.auth.{k} -v {v}\n" for k, v in settings.items()
        )
        + f"{node} --login"
    )
    storage = replace(SR, type="lvmohba", device_config={"SCSIid": scsi_id(0)})
    try:
        assert [lun.scsi_id for lun in (await new_host.probe({})).luns] == [scsi_id(0), scsi_id(1)]
        for each in (storage, SR):
            assert await new_host.luns.connect(each) == DEVICE
            await new_host.luns.register(each, KEY_1)
            assert new_host.writable_paths() == 2
            await new_host.luns.unregister(each, KEY_1)
            await new_host.luns.disconnect(each)
            assert new_host.session_count() == 2
    finally:
        new_host.machine.check(f"{node} --logout; {node} -o delete")


async def test_a_rescan_finds_that_the_lun_has_grown(san: San, hosts: tuple[Host, ...]) -> None:
    store, lun = f"{LIO}/core/iblock_0/growing", f"{PORTAL_GROUP}/lun/lun_2"
    mapping = f"{PORTAL_GROUP}/acls/{initiator_name(hosts[0].machine)}/lun_2"
    await hosts[0].luns.connect(SR)
    loop = san.target.check(
        f"modprobe loop; truncate -s {LUN_SIZE} /run/growing; loop=$(losetup --show -f /run/growing)\n"
        f"mkdir {store} {lun} {mapping}; echo udev_path=$loop >{store}/control\n"
        f"echo 2{scsi_id(0)[9:]} >{store}/wwn/vpd_unit_serial; echo 1 >{store}/enable\n"
        f"ln -s {store} {lun}/store; ln -s {lun} {mapping}/lun; echo $loop"
    ).strip()
    storage = replace(SECOND_SR, device_config=TARGET | {"SCSIid": scsi_id(2)})
    try:
        await hosts[0].luns.connect(storage)
        assert await hosts[0].luns.rescan(storage) == LUN_SIZE
        san.target.check(f"truncate -s {2 * LUN_SIZE} /run/growing; losetup -c {loop}")
        assert await hosts[0].luns.rescan(storage) == 2 * LUN_SIZE
        await hosts[0].luns.disconnect(storage)
    finally:
        san.target.check(f"rm {mapping}/lun; rmdir {mapping}")
