"""Each service has its own key, which is renewed safely and revoked with its machine."""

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
from tests.support.tls import greet
from tests.unit.vmpool.machine.joining.programs import NotedPrograms
from vmpool.machine import service
from vmpool.machine.config import certificate_authority
from vmpool.machine.config.certificate_authority import revoked_serials, serial_of
from vmpool.machine.config.machine_files import (
    CA_FILE,
    KEY_FILES,
    LIBVIRT_REVOKED_FILE,
    MASTER,
    QEMU,
    Identity,
    machine_files,
    nats_text,
    read_keys,
    write_private,
)
from vmpool.machine.config.plan import Machine, Plan, admit, new_plan, revoke, with_machine
from vmpool.machine.config.service_keys import (
    Service,
    ServiceKeys,
    issue_keys,
    nats_fingerprint,
    new_keys,
)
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


class TwoMachines:
    """The files of the master n1 and the host n2, and their machine services."""

    def __init__(
        self, folder: Path, monkeypatch: pytest.MonkeyPatch, *, is_expiring: bool = False
    ) -> None:
        self.folder, self._monkeypatch = folder, monkeypatch
        self.identities = {"n1": Identity.new(), "n2": Identity.new()}
        self.first_keys: dict[str, ServiceKeys] = {}
        self._members: dict[str, service.Member] = {}
        plan = new_plan("lab", 1)
        for number, (name, own) in enumerate(self.identities.items(), 1):
            keys: dict[str, Any] = {"host_key": own.host.public, "master_key": own.master.public}
            machine = Machine(name=name, address=f"10.0.0.{number}", is_added=True, **keys)
            with monkeypatch.context() as patch:
                if is_expiring:
                    patch.setattr(certificate_authority, "CERTIFICATE_LIFETIME_DAYS", 3)
                plan, signed = issue_keys(admit(plan, machine), machine, new_keys(own.tls))
            self.first_keys[name] = signed
        for machine in plan.machines:
            name = machine.name
            files = machine_files(plan, machine, self.identities[name], self.first_keys[name])
            for path, content in files.items():
                write_private(folder / name / path, content)
        monkeypatch.setattr(service, "fetch_plan", self._answer)
        monkeypatch.setattr(service.AddressTracker, "current", lambda _, address, __: address)  # type: ignore[attr-defined]

    @property
    def plan(self) -> Plan:
        return PlanStore(self.folder / "n1").read()

    def run(self, *names: str) -> None:
        """Run two rounds of `vmpool-machine` on each of these machines."""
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

    def _answer(self, *arguments: Any, request: MemberRequest, **_: Any) -> MemberResponse:
        body = msgspec.json.encode(request)
        signature = arguments[-1].host.sign(body).decode()
        return handle_member_request(PlanStore(self.folder / "n1"), body, signature)


@pytest.fixture
def pool(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> TwoMachines:
    return TwoMachines(tmp_path, monkeypatch)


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


def test_each_service_has_its_own_key_for_its_own_purpose(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pool = TwoMachines(tmp_path, monkeypatch, is_expiring=True)
    pool.run("n1", "n2", "n1")

    root = pool.folder / "n1"
    keys = read_keys(root)
    assert {*keys} == {*ACCEPTED} == {*Service}
    assert all(keys[each] != pool.first_keys["n1"][each] for each in Service), "they are renewed"
    assert len({pair.key for pair in keys.values()}) == len(Service)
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


def test_all_keys_of_a_removed_machine_are_revoked(pool: TwoMachines) -> None:
    plan = revoke(pool.plan, pool.plan.machines[1])

    serials = {serial_of(each.certificate) for each in pool.first_keys["n2"].values()}
    assert revoked_serials(plan.revocations) == serials


def test_routes_accept_only_the_keys_of_the_nats_servers(pool: TwoMachines) -> None:
    root, ((_, key),) = pool.folder / "n1", KEY_FILES[Service.NATS]
    first = nats_fingerprint(read_keys(root))
    assert pool.plan.route_keys == [first]

    (root / key).unlink()
    pool.run("n1")

    second = nats_fingerprint(read_keys(root))
    assert pool.plan.route_keys == sorted({first, second}) != [first]
    with_routes = replace(pool.plan, arbiter="n1")
    assert second in nats_text(with_routes, with_routes.machines[0]).partition("pinned_certs")[2]


@pytest.mark.parametrize("lost", [Service.AGENT, Service.QEMU])
def test_only_a_damaged_key_is_replaced(pool: TwoMachines, lost: Service) -> None:
    (_, key), *_ = KEY_FILES[lost]
    (pool.folder / "n2" / key).write_text("damaged")

    pool.run("n2")

    keys, first = read_keys(pool.folder / "n2"), pool.first_keys["n2"]
    assert [each for each in first if keys[each].key != first[each].key] == [lost]


def test_a_host_gets_revocable_keys_if_the_master_has_no_record_of_its_certificates(
    pool: TwoMachines,
) -> None:
    unknown = {each.key for each in pool.first_keys["n2"].values()}
    unrecorded = replace(pool.plan.machines[1], serials=[], qemu_serials=[])

    PlanStore(pool.folder / "n1").change(lambda plan: with_machine(plan, unrecorded))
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
        pool = TwoMachines(tmp_path / str(limit), monkeypatch, is_expiring=True)
        monkeypatch.setattr(key_files_module, "write_atomically", partial(crashing, count(), limit))
        with contextlib.suppress(KeyboardInterrupt):
            pool.run("n2")
            break
        keys = key_files_module.KeyFiles(pool.folder / "n2").recover()
        first = pool.first_keys["n2"]
        assert {*keys} == {*first}
        assert keys == first or all(keys[each] != first[each] for each in keys)
        pool.restart("n2")
        pool.run("n2")
        renewed = read_keys(pool.folder / "n2")
        assert all(renewed[each] != first[each] for each in first)
    assert limit > 10
