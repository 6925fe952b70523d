"""Which other pools' hosts libvirt and QEMU accept on this host, and for how long."""

from pathlib import Path
from typing import Final

import pytest

from host_agent.shell.incoming_migration.foreign import (
    CA_FILES,
    CRL_FILES,
    ForeignAuthorities,
    QueryArrivals,
    foreign_ca_additions,
)
from shared.protocol.certificate import HostCa
from shared.protocol.migration import IncomingVmPermit
from shared.tls.contexts import CRL_NAME, TlsSettings
from shared.xenapi.errors import InvalidValue
from tests.support.facts import VM_UUID
from vmpool.machine.config.certificate_authority import Authority

OWN: Final = Authority.create("lab")
FAR: Final = Authority.create("lab")
FOREIGN: Final = HostCa(certificate=FAR.certificate, revoked=FAR.sign_crl([7]))


@pytest.fixture
def foreign(tmp_path: Path) -> ForeignAuthorities:
    """Those of a host whose files are as vmpool-machine writes them."""
    for path, text in (
        *dict.fromkeys(CA_FILES, OWN.certificate).items(),
        *dict.fromkeys(CRL_FILES, OWN.sign_crl([])).items(),
    ):
        file = tmp_path / path.relative_to("/")
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
    (tmp_path / "own").mkdir()
    (tmp_path / "own/cacert.pem").write_text(OWN.certificate)
    (tmp_path / "own" / CRL_NAME).write_text(OWN.sign_crl([]))
    return ForeignAuthorities(
        TlsSettings(authority=str(tmp_path / "own/cacert.pem")), tmp_path / "own", tmp_path
    )


def accepts(folder: Path) -> set[bool]:
    """Whether each of the files has what the other pool says of itself."""
    found = set()
    for paths, text in ((CA_FILES, FOREIGN.certificate), (CRL_FILES, FOREIGN.revoked)):
        found |= {text in (folder / path.relative_to("/")).read_text() for path in paths}
    assert all(OWN.certificate in (folder / path.relative_to("/")).read_text() for path in CA_FILES)
    return found


async def test_another_pool_is_accepted_only_while_its_guest_is_sent_there(
    foreign: ForeignAuthorities, tmp_path: Path
) -> None:
    async with foreign.trust(VM_UUID, FOREIGN, keep_trusted=False):
        assert accepts(tmp_path) == {True}
        with foreign_ca_additions(
            tmp_path / "own"
        ) as kept:  # by vmpool-machine, when it writes these files
            assert kept[CA_FILES[0].relative_to("/")].decode() == FOREIGN.certificate
    assert accepts(tmp_path) == {False}


async def test_another_pool_is_accepted_until_the_leader_does_not_expect_its_guest_any_more(
    foreign: ForeignAuthorities, tmp_path: Path
) -> None:
    def answering(answer: tuple[IncomingVmPermit, ...] | None) -> QueryArrivals:
        async def expected(vm_uuid: str) -> tuple[IncomingVmPermit, ...] | None:
            assert vm_uuid == VM_UUID
            return answer

        return expected

    async with foreign.trust(VM_UUID, FOREIGN, keep_trusted=True):
        for _ in range(2):
            await foreign.remove_stale(answering(()))  # Its disks are still copied.
    for answer in ((IncomingVmPermit(vm_uuid=VM_UUID, source="far"),), None, ()):
        for _ in range(2):
            assert accepts(tmp_path) == {True}
            await foreign.remove_stale(answering(answer))
    assert accepts(tmp_path) == {False}


@pytest.mark.parametrize(
    "other",
    [
        HostCa(certificate="nonsense"),
        HostCa(certificate=FAR.certificate, revoked=OWN.sign_crl([1])),
        HostCa(certificate=FAR.certificate, revoked="x" * (1 << 17)),
    ],
    ids=["no certificate", "somebody else's list", "a list that fills the log"],
)
async def test_an_invalid_ca_is_not_written_to_any_file(
    foreign: ForeignAuthorities, tmp_path: Path, other: HostCa
) -> None:
    with pytest.raises(InvalidValue, match="authority"):
        async with foreign.trust(VM_UUID, other, keep_trusted=False):
            pytest.fail("it was accepted")
    assert accepts(tmp_path) == {False}
