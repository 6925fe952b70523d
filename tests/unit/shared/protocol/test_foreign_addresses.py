"""A host connects only to permitted addresses of another pool, and to the one that it has checked."""

import pytest

from host_agent.core.domains.xml import domain_name
from host_agent.shell.libvirt.migration import migration_parameters
from host_agent.shell.libvirt.settings import migration_target
from shared.images.qemu_img import nbd_url_options
from shared.network import outbound
from shared.protocol.address_policy import AddressPolicy
from shared.protocol.foreign_addresses import pin_destination, pin_disk_url
from shared.protocol.migration import MigrateDomain
from shared.xenapi.errors import OperationNotAllowed

POLICY = AddressPolicy(pool_addresses=("198.51.100.5",))
REMOTE = "198.51.100.7"
VM = "00000000-0000-4000-8000-000000000001"


def migration(uri: str, memory: str, policy: AddressPolicy | None = POLICY) -> MigrateDomain:
    return MigrateDomain(
        destination_host="", destination_uri=uri, migrate_uri=memory, address_policy=policy
    )


@pytest.mark.parametrize(
    "host",
    [
        *("127.0.0.1", "localhost", "2130706433", "0x7f.1", "0", "[::1]", "[::]", ""),
        *("[::ffff:127.0.0.1]", "[::ffff:198.51.100.5]", "198.51.100.5", "169.254.169.254"),
    ],
)
async def test_a_forbidden_host_is_refused_in_every_url(host: str) -> None:
    with pytest.raises(OperationNotAllowed) as refusal:
        await pin_disk_url(f"nbd://{host}:10809/secret", POLICY)
    assert "secret" not in str(refusal.value.description)
    with pytest.raises(OperationNotAllowed):
        await pin_destination(migration(f"qemu+tls://{host}/system", REMOTE))
    for memory in (f"tcp://{host}:1", host.strip("[]") or ":1"):
        with pytest.raises(OperationNotAllowed):
            await pin_destination(migration(f"qemu+tls://{REMOTE}/system", memory))


async def test_a_name_is_replaced_by_the_address_that_was_checked(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def resolve(_name: str) -> list[str]:
        return [REMOTE]

    monkeypatch.setattr(outbound, "resolve", resolve)
    options = nbd_url_options(await pin_disk_url("nbds://a.example:1/x", POLICY)).options
    assert (options["file.server.host"], options["file.tls-hostname"]) == (REMOTE, "a.example")
    plain = await pin_destination(migration("qemu+tcp://a.example/system", "a.example"))
    assert (plain.destination_uri, plain.migrate_uri) == (
        f"qemu+tcp://{REMOTE}/system",
        f"tcp://{REMOTE}",
    )
    for memory, name in (("b.example", "b.example"), ("", "a.example"), (REMOTE, None)):
        action = await pin_destination(migration("qemu+tls://a.example/system", memory))
        target = migration_target(action, is_encrypted=True)
        parameters = migration_parameters(
            "<domain><devices/></domain>", domain_name(VM), VM, target
        )
        assert parameters["migrate_uri"] == f"tcp://{REMOTE}"
        assert parameters.get("tls.destination") == name


async def test_a_migration_within_the_pool_or_between_local_pools_is_not_checked() -> None:
    for policy in (None, AddressPolicy(is_unrestricted=True)):
        action = migration("qemu+tcp://127.0.0.1/system", "127.0.0.1", policy)
        assert await pin_destination(action) == action


def test_every_address_of_this_machine_is_local() -> None:
    assert outbound.is_local_address("127.0.0.2")
    assert not outbound.is_local_address(REMOTE)
