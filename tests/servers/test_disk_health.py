"""A real md mirror of two emulated SCSI disks, with an SR on it."""

from tests.support.pool import until
from tests.support.servers.pool import OPERATION_TIMEOUT_S, ServerPool

# Each of the driver's hosts has one disk, with its own memory and serial number.
CREATE_DISKS = """
modprobe scsi_debug add_host=2 per_host_store=1 dev_size_mb=128 ndelay=1000
until [ -b /dev/sda ] && [ -b /dev/sdb ]; do sleep 1; done
udevadm settle
"""
CREATE_MIRROR = """
modprobe raid1
mdadm --create /dev/md0 --run --assume-clean --metadata=1.2 --level=1 --raid-devices=2 /dev/sd[ab]
mkfs.ext4 -q /dev/md0
mkdir /srv/mirror
mount /dev/md0 /srv/mirror
mkdir /srv/mirror/vms
"""
SERIAL_NUMBERS = "for disk in sda sdb; do tail -c +5 /sys/block/$disk/device/vpd_pg80; echo; done"


def test_a_degraded_mirror_has_an_alert_until_it_is_rebuilt(disposable_pool: ServerPool) -> None:
    pool, server = disposable_pool, disposable_pool.servers[1]
    server.run(CREATE_DISKS + CREATE_MIRROR)
    working, failed = server.run(SERIAL_NUMBERS).replace("\0", "").split()
    (host,) = pool.call("host.get_by_name_label", server.name)
    options = f"host-uuid={pool.call('host.get_uuid', host)}", "type=file"
    pool.vmpool("sr-create", "name-label=on-md", "device-config:location=/srv/mirror/vms", *options)

    def alerts() -> list[str]:
        messages = pool.call("message.get_all_records").values()
        active = (x for x in messages if x["status"] == "active" and server.name in x["body"])
        return [x["body"] for x in active if x["name"] == "HOST_DISK_FAILING"]

    assert not alerts()
    server.run("mdadm /dev/md0 --fail /dev/sdb")

    (text,) = until(alerts, what="the alert is active", timeout_s=OPERATION_TIMEOUT_S)
    assert "RAID array md0" in text
    assert "on-md" in text
    assert f"Failed: sdb with the serial number {failed}." in text
    assert f"Working: sda with the serial number {working})" in text
    record = pool.call("host.get_record", host)
    assert record["enabled"]
    assert [x["effect"] for x in record["conditions"].values() if "md0" in x["text"]] == ["warning"]

    server.run("mdadm /dev/md0 --remove /dev/sdb; mdadm /dev/md0 --add /dev/sdb")
    until(lambda: not alerts(), what="the alert is resolved", timeout_s=OPERATION_TIMEOUT_S)
