"""An Active Directory domain controller: Debian's Samba, on a loopback address of its own.

Installing Samba would start its services. It is therefore only unpacked, and laid over /usr in a
mount namespace. Its ports are fixed, so it needs root.
"""

import base64
import os
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from deploy.lab.hosts import default_cache
from tests.support.linux.packages import unpacked_package
from tests.support.pool import until
from vmpool.machine.config.certificate_authority import Authority, public_key_of
from vmpool.machine.config.machine_files import Identity

DOMAIN: Final = "corp.example.org"
BASE: Final = "DC=corp,DC=example,DC=org"
PASSWORD: Final = "Corr3ct-horse"
_PACKAGES: Final = ("samba-ad-provision", "samba-dsdb-modules", "samba-vfs-modules", "ldb-tools")
_OVERLAY: Final = 'mount -t overlay overlay -o "lowerdir=$0/usr:/usr" /usr && exec "$@"'


def _encoded(text: str, encoding: str = "utf-8") -> str:
    return base64.b64encode(text.encode(encoding)).decode()


def user(name: str, account: str, principal: str) -> str:
    """Return the LDIF of an enabled user with PASSWORD."""
    password = _encoded(f'"{PASSWORD}"', "utf-16-le")
    return (
        f"dn:: {_encoded(f'CN={name},CN=Users,{BASE}')}\nobjectClass: user\n"
        f"sAMAccountName:: {_encoded(account)}\nuserPrincipalName: {principal}\n"
        f"unicodePwd:: {password}\nuserAccountControl: 512\n\n"
    )


def group(name: str, *members: str) -> str:
    """Return the LDIF of a security group."""
    lines = "".join(f"member:: {_encoded(f'CN={x},CN=Users,{BASE}')}\n" for x in members)
    return f"dn: CN={name},CN=Users,{BASE}\nobjectClass: group\nsAMAccountName: {name}\n{lines}\n"


class Controller:
    """The controller of DOMAIN, whose NetBIOS name is EXAMPLE.

    `settings` is the `config` of pool.enable_external_auth.
    """

    def __init__(self, folder: Path) -> None:
        root = unpacked_package("samba", default_cache(), *_PACKAGES)
        self._folder, self._config = folder, folder / "etc/smb.conf"
        self._prefix = ["unshare", "--mount", "sh", "-ec", _OVERLAY, str(root)]
        self._address = f"127.{'.'.join(map(str, (os.getpid() + (1 << 23)).to_bytes(3)))}"
        authority, identity = Authority.create("test"), Identity.new()
        (folder / "cert.pem").write_text(
            authority.sign([self._address], public_key_of(identity.tls))
        )
        (folder / "key.pem").touch(0o600)
        (folder / "key.pem").write_bytes(identity.tls)
        self._options = [
            *(f"--option=interfaces={self._address}/8", "--option=bind interfaces only=yes"),
            *("--option=server services=ldap", f"--option=log file={folder}/log"),
            *(f"--option=tls certfile={folder}/cert.pem", f"--option=tls keyfile={folder}/key.pem"),
            *("--option=tls cafile=", f"--option=pid directory={folder}"),
            *(f"--option=ncalrpc dir={folder}/rpc", f"--configfile={self._config}"),
        ]
        self.settings = {
            "url": f"ldaps://{self._address}",
            "ca-certificate": authority.certificate,
            "user": "reader",
            "pass": PASSWORD,
        }

    def _run(self, *argv: str, text: str = "") -> None:
        subprocess.run([*self._prefix, *argv], input=text, text=True, check=True)

    def change(self, ldif: str) -> None:
        """Add entries, or modify or delete those that have a `changetype`."""
        program = "ldbmodify" if "changetype" in ldif else "ldbadd"
        database = f"{self._folder}/private/sam.ldb"
        self._run(program, f"--configfile={self._config}", "-H", database, text=ldif)

    def _is_listening(self) -> bool:
        with socket.socket() as probe:
            return probe.connect_ex((self._address, 636)) == 0

    @contextmanager
    def running(self) -> Iterator[None]:
        """Create the domain, and serve it."""
        self._config.parent.mkdir()
        self._config.touch()
        self._run(
            *("samba-tool", "domain", "provision", f"--targetdir={self._folder}"),
            *(f"--realm={DOMAIN}", "--domain=EXAMPLE", "--host-name=dc1", "--dns-backend=NONE"),
            *(f"--host-ip={self._address}", f"--adminpass={PASSWORD}", *self._options),
        )
        self.change(user("reader", "reader", f"reader@{DOMAIN}"))
        argv = [*self._prefix, "samba", "--foreground", "--model=single", *self._options]
        with subprocess.Popen(argv, stdin=subprocess.DEVNULL) as server:
            try:
                until(self._is_listening, what="Samba accepts connections")
                yield
            finally:
                server.kill()
