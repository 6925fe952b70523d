"""Each service has its own key, and the key that version 0.1.0 gave to QEMU is replaced and
revoked.
"""

import contextlib
import os
import ssl
import stat
from collections.abc import Iterator
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any, Final

import msgspec
import pytest
from msgspec.structs import replace

from shared.process.files import write_atomically
from shared.tls.contexts import TlsSettings
from tests.integration.deploy.test_deploy import greet
from tests.support.service_keys import old_keys
from tests.unit.vmpool.machine.joining.test_joining import NotedPrograms
from vmpool.machine import service
from vmpool.machine.config.certificate_authority import revoked_serials, serial_of
from vmpool.machine.config.machine_files import (
    CA_FILE,
    KEY,
    KEY_FILES,
    LIBVIRT_REVOKED_FILE,
    MASTER,
    NATS,
    QEMU,
    Identity,
    key_files,
    machine_files,
    read_keys,
    with_api_key,
    write_private,
)
from vmpool.machine.config.plan import Machine, Plan, admit, new_plan, revoke, with_certificate
from vmpool.machine.config.service_keys import (
    Service,
    ServiceKeys,
    has_service_keys,
    nats_fingerprint,
    with_keys_in_use,
)
from vmpool.machine.doctor.keys import assess_shared_keys
from vmpool.machine.joining.messages import MemberRequest, MemberResponse
from vmpool.machine.joining.plan_store import PlanStore
from vmpool.machine.joining.server import handle_member_request
from vmpool.machine.system import key_files as key_files_module
from vmpool.machine.system.install import replace_files

# Whether a verifier that trusts the pool's CA accepts the certificate (as a server, as a client).
ACCEPTED: Final = {
    Service.AGENT: (True, True),
    Service.MACHINE: (True, False),
    Service.LIBVIRT: (False, True),
    Service.QEMU: (False, False),
    Service.API: (True, False),
    Service.NATS: (True, True),
}


class OldPool:
    """The files of the master n1 and the host n2 as version 0.1.0 wrote them, and their services."""

    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.folder, self._monkeypatch = folder, monkeypatch
        self.identities = {"n1": Identity.new(), "n2": Identity.new()}
        self.exposed: dict[str, ServiceKeys] = {}
        self.is_master_old = False
        self._members: dict[str, service.Member] = {}
        plan = new_plan("lab", 1)
        for number, (name, own) in enumerate(self.identities.items(), 1):
            keys: dict[str, Any] = {"host_key": own.host.public, "master_key": own.master.public}
            machine = Machine(name=name, address=f"10.0.0.{number}", is_added=True, **keys)
            plan = admit(plan, machine)
            self.exposed[name] = old_keys(plan, machine, own)
            plan = with_certificate(plan, machine, self.exposed_serial(name))
        for machine in plan.machines:
            name = machine.name
            old = {x: self.exposed[name][x] for x in (Service.AGENT, Service.LIBVIRT, Service.QEMU)}
            for path, content in machine_files(plan, machine, self.identities[name], old).items():
                write_private(folder / name / path, content.replace(b"/api-", b"/"))
        monkeypatch.setattr(service, "fetch_plan", self._answer)
        monkeypatch.setattr(service.AddressTracker, "current", lambda _, address, __: address)  # type: ignore[attr-defined]
        monkeypatch.setattr(key_files_module, "RELOAD_PERIOD_S", 0.0)

    @property
    def plan(self) -> Plan:
        return PlanStore(self.folder / "n1").read()

    def exposed_serial(self, name: str) -> int:
        return serial_of(self.exposed[name][Service.QEMU].certificate)

    def run(self, *names: str) -> None:
        """Run two rounds of the updated `vmpool-machine` on each of these machines."""
        for name in names:
            root = self.folder / name
            self._monkeypatch.setattr(service, "ROOT", root)
            self._monkeypatch.setattr(service, "replace_files", partial(replace_files, root=root))
            programs = NotedPrograms()
            programs.is_well = True
            member = service.Member(PlanStore(root), self.identities[name], programs)
            member = self._members.setdefault(name, member)
            member.synchronize()
            member.synchronize()

    def restart(self, name: str) -> None:
        del self._members[name]

    def _answer(self, *arguments: Any, request: MemberRequest) -> MemberResponse:
        if self.is_master_old:
            request = replace(request, service_keys={}, replaced_serials=None)
        body = msgspec.json.encode(request)
        signature = arguments[-1].host.sign(body).decode()
        return handle_member_request(PlanStore(self.folder / "n1"), body, signature)


@pytest.fixture
def pool(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> OldPool:
    return OldPool(tmp_path, monkeypatch)


def is_accepted(server: ssl.SSLContext | None, client: ssl.SSLContext | None) -> bool:
    assert server
    assert client
    with contextlib.suppress(ssl.SSLError):
        return greet(server, client, "10.0.0.1")
    return False


def roles_of(root: Path, certificate: Path, key: Path) -> tuple[bool, bool]:
    """Return whether the pool's services accept a certificate as a server, and as a client."""
    ((own_certificate, own_key),) = KEY_FILES[Service.AGENT]
    authority = str(root / CA_FILE)
    own = TlsSettings(
        certificate=str(root / own_certificate), key=str(root / own_key), authority=authority
    )
    tried = TlsSettings(certificate=str(certificate), key=str(key), authority=authority)
    as_client = tried.mutual_context(ssl.Purpose.SERVER_AUTH)
    return (
        is_accepted(tried.server_context(), own.client_context()),
        is_accepted(own.mutual_context(ssl.Purpose.CLIENT_AUTH), as_client),
    )


def test_each_service_has_its_own_key_for_its_own_purpose(pool: OldPool) -> None:
    pool.run("n1", "n2", "n1")

    root = pool.folder / "n1"
    keys = read_keys(root)
    assert {*keys} == {*ACCEPTED} == {*Service}
    exposed = pool.exposed["n1"][Service.QEMU].key
    assert len({exposed, *(pair.key for pair in keys.values())}) == len(Service) + 1
    for each, ((certificate, key), *_) in KEY_FILES.items():
        assert roles_of(root, root / certificate, root / key) == ACCEPTED[each], each
        is_for_group = each in {Service.QEMU, Service.API, Service.NATS}
        assert stat.S_IMODE((root / key).stat().st_mode) == (0o640 if is_for_group else 0o600)
    assert "/api-key.pem" in (root / MASTER).read_text()
    assert {*Service} - {*read_keys(pool.folder / "n2")} == {Service.API, Service.NATS}
    # libvirt does not check the purpose.
    of_qemu = serial_of(keys[Service.QEMU].certificate)
    assert of_qemu in revoked_serials((root / LIBVIRT_REVOKED_FILE).read_text())
    assert of_qemu not in revoked_serials((root / QEMU / "ca-crl.pem").read_text())


def test_the_exposed_keys_are_revoked_only_after_the_last_update(pool: OldPool) -> None:
    root, stolen = pool.folder / "n1", (pool.folder / "certificate", pool.folder / "key")
    pair = pool.exposed["n1"][Service.QEMU]
    stolen[0].write_text(pair.certificate)
    stolen[1].write_text(pair.key)

    pool.run("n1", "n1")
    assert revoked_serials(pool.plan.revocations) == set()
    assert roles_of(root, *stolen) == (True, True)
    assert "pinned_certs" not in (root / NATS).read_text()
    assert (root / KEY).stat().st_mode & stat.S_IRGRP, "version 0.1.0 can be put back"
    assert [each.text.rpartition(": ")[2] for each in assess_shared_keys(pool.plan)] == ["n2"]

    pool.run("n2", "n1")
    assert revoked_serials(pool.plan.revocations) == {*map(pool.exposed_serial, ("n1", "n2"))}
    assert roles_of(root, *stolen) == (False, False)
    assert pool.plan.route_keys == [nats_fingerprint(read_keys(root))]
    assert [*assess_shared_keys(pool.plan)] == []


def test_the_exposed_keys_are_revoked_when_the_last_old_machine_is_removed(pool: OldPool) -> None:
    pool.run("n1")

    plan = revoke(pool.plan, pool.plan.machines[1])

    assert pool.exposed_serial("n1") in revoked_serials(plan.revocations)


def test_a_host_keeps_its_key_until_a_master_is_updated(pool: OldPool) -> None:
    pool.is_master_old = True
    pool.run("n2")
    assert read_keys(pool.folder / "n2") == pool.exposed["n2"]

    pool.is_master_old = False
    pool.run("n2")
    assert has_service_keys(read_keys(pool.folder / "n2"))


def test_a_host_cannot_have_the_certificates_of_another_machine_revoked(pool: OldPool) -> None:
    pool.run("n1")
    in_use = serial_of(read_keys(pool.folder / "n1")[Service.API].certificate)

    plan = with_keys_in_use(pool.plan, pool.plan.machines[1].uuid, [in_use])

    assert revoked_serials(plan.revocations) == {pool.exposed_serial("n1")}


@pytest.mark.parametrize("cause", ["an older backup", "a downgrade"])
def test_a_key_that_qemu_gets_again_is_replaced_again(pool: OldPool, cause: str) -> None:
    pool.run("n1", "n2", "n1")
    root = pool.folder / "n2"
    pair = (read_keys(root) if cause == "a downgrade" else pool.exposed["n2"])[Service.AGENT]
    for path, content in key_files(dict.fromkeys((Service.AGENT, Service.QEMU), pair)).items():
        write_private(root / path, content)

    pool.restart("n2")
    pool.run("n2")

    keys, revoked = read_keys(root), revoked_serials(pool.plan.revocations)
    assert pair.key not in {each.key for each in keys.values()}
    assert serial_of(pair.certificate) in revoked
    assert revoked.isdisjoint(serial_of(each.certificate) for each in keys.values())


def test_a_host_gets_revocable_keys_after_the_master_is_restored_from_before_the_update(
    pool: OldPool,
) -> None:
    backup = pool.plan
    pool.run("n1", "n2", "n1")
    unknown = {each.key for each in read_keys(pool.folder / "n2").values()}

    PlanStore(pool.folder / "n1").change(lambda _: backup)
    pool.run("n1", "n2", "n1", "n2")

    keys, plan = read_keys(pool.folder / "n2"), pool.plan
    assert serial_of(keys[Service.QEMU].certificate) in revoked_serials(plan.libvirt_revocations)
    removed = revoked_serials(revoke(plan, plan.machines[1]).revocations)
    assert {serial_of(each.certificate) for each in keys.values()} <= removed
    assert unknown.isdisjoint(each.key for each in keys.values())
    assert len(plan.machines[1].qemu_serials) == 1


def test_a_crash_at_any_write_leaves_usable_keys_without_a_master(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def crashing(writes: Iterator[int], limit: int, *arguments: Any, **options: Any) -> None:
        if next(writes) == limit:
            raise KeyboardInterrupt
        write_atomically(*arguments, **options)

    monkeypatch.setattr(os, "fsync", lambda _: None)
    for limit in count():
        pool = OldPool(tmp_path / str(limit), monkeypatch)
        monkeypatch.setattr(key_files_module, "write_atomically", partial(crashing, count(), limit))
        with contextlib.suppress(KeyboardInterrupt):
            pool.run("n2")
            break
        keys = key_files_module.KeyFiles(pool.folder / "n2").recover()
        assert {*keys} == {*pool.exposed["n2"]}
        assert keys == pool.exposed["n2"] or len({x.key for x in keys.values()}) == len(keys)
        pool.restart("n2")
        pool.run("n2")
        assert pool.exposed_serial("n2") in pool.plan.machines[1].replaced_serials
    assert limit > 10


def test_an_administrator_s_own_certificate_for_the_api_stays() -> None:
    text = 'tls_certificate = "/etc/ssl/api.pem"\ntls_key = "/etc/ssl/api.key"\n'
    assert with_api_key(text) == text
