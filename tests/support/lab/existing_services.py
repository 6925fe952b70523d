"""Sets up a machine that already runs other services, which vmpool must not disturb.

These are a nats-server, a remotely managed libvirt, and Docker's firewall rules.
"""

import shutil
import sys
from pathlib import Path
from typing import Final

from tests.support.lab.booted import BootedMachine
from vmpool.machine.config.certificate_authority import Authority, new_key, public_key_of

# nats-server is set up as by Debian's package, but on a port that the pool does not use. Unlike in
# other labs, QEMU runs as the distribution's user. The last lines imitate Docker.
SET_UP: Final = """
install /srv/in-use/nats-server /usr/sbin
cat >/usr/lib/systemd/system/nats-server.service <<END
[Service]
ExecStart=/usr/sbin/nats-server --port 4333 --jetstream --store_dir /var/lib/nats
[Install]
WantedBy=multi-user.target
END
mkdir -p /var/lib/nats
echo orders >/var/lib/nats/orders
systemctl enable --now nats-server
cp -r /srv/in-use/pki /etc
sed -i '/^user = "root"/d; /^group = "root"/d' /etc/libvirt/qemu.conf
systemctl stop libvirtd
systemctl enable --now libvirtd-tls.socket
systemctl start libvirtd
iptables --policy FORWARD DROP
iptables --new-chain DOCKER-USER
iptables --insert FORWARD --jump DOCKER-USER
"""


def install_existing_services(machine: BootedMachine) -> None:
    """Set up nats-server, libvirt with its own TLS certificates, and Docker's firewall rules."""
    staging = machine.shared / "in-use"
    authority, key = Authority.create("office"), new_key()
    signed = authority.sign((machine.name, machine.address), public_key_of(key)).encode()
    for name, content in {
        "CA/cacert.pem": authority.certificate.encode(),
        "libvirt/servercert.pem": signed,
        "libvirt/private/serverkey.pem": key,
        "libvirt/clientcert.pem": signed,
        "libvirt/private/clientkey.pem": key,
    }.items():
        (staging / "pki" / name).parent.mkdir(parents=True, exist_ok=True)
        (staging / "pki" / name).write_bytes(content)
    shutil.copy(Path(sys.prefix) / "bin/nats-server", staging)
    machine.command("sh", "-ec", SET_UP)


def assert_existing_services_intact(machine: BootedMachine) -> None:
    """Assert that nats-server and libvirt still work, with their data and certificates intact."""
    machine.command("diff", "--recursive", "/srv/in-use/pki", "/etc/pki")
    machine.command("grep", "orders", "/var/lib/nats/orders")
    machine.command("systemctl", "is-active", "nats-server")
    machine.command("virsh", "--connect", f"qemu+tls://{machine.address}/system", "list")
