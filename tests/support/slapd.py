"""An OpenLDAP server with a few users and groups, some of them in FreeIPA's layout."""

import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import pytest

from deploy.lab.hosts import default_cache
from tests.support.linux.image import LinuxUnavailable
from tests.support.linux.packages import library_environment, unpacked_package
from tests.support.parallel import free_port
from tests.support.pool import until
from vmpool.machine.config.certificate_authority import Authority, public_key_of
from vmpool.machine.config.machine_files import Identity

SUFFIX: Final = "dc=example,dc=org"

CONFIG: Final = """
include {schema}/core.schema
include {schema}/cosine.schema
include {schema}/inetorgperson.schema
include {schema}/nis.schema
modulepath {root}/usr/lib/ldap
moduleload back_mdb
TLSCertificateFile {folder}/certificate.pem
TLSCertificateKeyFile {folder}/key.pem
allow bind_anon_dn
database mdb
suffix "dc=example,dc=org"
directory {folder}/data
access to * by users read by anonymous auth
"""
PEOPLE: Final = """
dn: dc=example,dc=org
objectClass: dcObject
objectClass: organization
o: example
dc: example

dn: uid=anna,dc=example,dc=org
objectClass: inetOrgPerson
uid: anna
cn: Anna
sn: A
userPassword: correct horse

dn: uid=bert,dc=example,dc=org
objectClass: inetOrgPerson
uid: bert
cn: Bert
sn: B
userPassword: battery staple

dn: cn=Kim (ops)\\, Jürgen,dc=example,dc=org
objectClass: inetOrgPerson
uid: kim
cn: Kim (ops), Jürgen
sn: K
userPassword: grüne Äpfel

dn: cn=reader,dc=example,dc=org
objectClass: person
cn: reader
sn: R
userPassword: only for searches

dn: cn=Operations,dc=example,dc=org
objectClass: groupOfNames
cn: Operations
member: uid=anna,dc=example,dc=org
member: cn=Kim (ops)\\, Jürgen,dc=example,dc=org

dn: uid=pia,dc=example,dc=org
objectClass: inetOrgPerson
objectClass: posixAccount
uid: pia
uid: p.lund
mail: pia@example.org
mail: anna
cn: Pia
sn: P
uidNumber: 1000
gidNumber: 100
homeDirectory: /nonexistent
userPassword: pia's password

dn: cn=staff,dc=example,dc=org
objectClass: posixGroup
cn: staff
gidNumber: 100

dn: cn=wheel,dc=example,dc=org
objectClass: posixGroup
cn: wheel
gidNumber: 10
memberUid: pia
"""
_ACCOUNTS: Final = f"cn=accounts,{SUFFIX}"
_IDA: Final = f"uid=ida,cn=users,{_ACCOUNTS}"
_PERSON: Final = "objectClass: inetOrgPerson\ncn: Ida\nsn: I\nuserPassword: ida's password"
_CONTAINERS: Final = (
    *("cn=accounts", "cn=users,cn=accounts", "cn=groups,cn=accounts", "cn=roles,cn=accounts"),
    *("cn=compat", "cn=users,cn=compat"),
)
# FreeIPA's compatibility tree repeats each user, and its roles have members like groups.
_FREEIPA: Final = {
    **{f"{x},{SUFFIX}": "objectClass: organizationalRole" for x in _CONTAINERS},
    f"uid=ida,cn=users,cn=compat,{SUFFIX}": _PERSON,
    _IDA: _PERSON,
    f"cn=team,cn=groups,{_ACCOUNTS}": f"objectClass: groupOfNames\nmember: {_IDA}",
    f"cn=helpdesk,cn=roles,{_ACCOUNTS}": f"objectClass: groupOfNames\nmember: {_IDA}",
    f"cn=admins,cn=groups,{_ACCOUNTS}": (
        f"objectClass: groupOfNames\nmember: cn=team,cn=groups,{_ACCOUNTS}"
    ),
}
ENTRIES: Final = PEOPLE + "".join(
    f"\ndn: {dn}\n{dn.partition(',')[0].replace('=', ': ')}\n{x}\n" for dn, x in _FREEIPA.items()
)


@contextmanager
def running_slapd(folder: Path, address: str = "127.0.0.1") -> Iterator[dict[str, str]]:
    """Run slapd with ldaps:// and StartTLS, and yield the `config` of pool.enable_external_auth."""
    try:
        root = unpacked_package("slapd", default_cache())
    except LinuxUnavailable as error:
        pytest.skip(str(error))
    slapd, env = root / "usr/sbin/slapd", library_environment(root)
    port = free_port()
    (folder / "data").mkdir()
    authority = Authority.create("test")
    identity = Identity.new()
    (folder / "certificate.pem").write_text(authority.sign([address], public_key_of(identity.tls)))
    (folder / "key.pem").write_bytes(identity.tls)
    config = folder / "slapd.conf"
    config.write_text(CONFIG.format(schema=root / "etc/ldap/schema", root=root, folder=folder))
    subprocess.run(
        [slapd, "-T", "add", "-f", config], env=env, input=ENTRIES, text=True, check=True
    )
    urls = f"ldaps://{address}:{port} ldap://{address}:{free_port()}"
    server = subprocess.Popen([slapd, "-f", config, "-h", urls, "-d", "0"], env=env)

    def is_listening() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex((address, port)) == 0

    try:
        until(is_listening, what="slapd accepts connections")
        account = {"user": f"cn=reader,{SUFFIX}", "pass": "only for searches"}
        yield {"url": urls, "ca-certificate": authority.certificate, "base": SUFFIX, **account}
    finally:
        server.terminate()
        server.wait()
