"""A lab whose second host runs the libvirt and QEMU of another Debian release."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from deploy.lab.hosts import Lab, LabConfig
from deploy.package.rootfs import minimal_root, run
from tests.support.lab.booted import BootedMachine
from tests.support.lab.networks import own_network
from tests.support.lab.roots import package_layer

# $0 and $1 are the layers of the release, and $2 is an empty directory. Only libvirtd and its
# children see the release's files, because the lab's own programs need this machine's Python.
_SCRIPT: Final = """
mount -t overlay overlay -o "lowerdir=$0:$1" "$2"
mount -t tmpfs tmpfs /var/cache/libvirt
cat >"$2.sh" <<END
#!/usr/bin/env -S unshare --mount sh -e
mount --bind $2/etc/ld.so.cache /etc/ld.so.cache
mount --bind $2/usr /usr
exec libvirtd "\\$@"
END
chmod +x "$2.sh"
mount --bind "$2.sh" /usr/sbin/libvirtd
"""


@contextmanager
def mixed_lab(directory: Path, release: str) -> Iterator[Lab]:
    """Yield a lab with a host of this machine's release, and a host of `release`."""
    layers = (package_layer(release, BootedMachine.packages), minimal_root(release))
    lab = Lab.up(LabConfig(data=directory, hosts=2, name=own_network("mixed").name))
    try:
        host, root = lab.hosts[1], directory / release
        root.mkdir()
        lab.kill_libvirtd(host)
        run(*lab.argv_in(host, ["sh", "-ec", _SCRIPT, *map(str, layers), str(root)]))
        lab.start_host(host)
        yield lab
    finally:
        lab.down()
