"""A consumer from `vmpool consumer create` to `revoke`, on a real pool and nats-server."""

import asyncio
import json
from pathlib import Path

import pytest

from tests.support.cli import create_vm, json_output, refusal, run_vmpool, vmpool
from tests.support.event_schema import assert_matches_schema
from tests.support.nats import RESPONSE_TIMEOUT_S, confirm_subscriptions
from tests.support.nats_consumers import can_read_events, connected_consumer, nats_settings
from tests.support.pool import RunningPool, running_pool, until

pytestmark = [pytest.mark.nats, pytest.mark.nightly]

LIFE = ["VmStarted", "VmHalted", "VmDestroyed"]


def test_a_consumer_follows_a_vm_to_its_deletion_until_it_is_revoked(tmp_path: Path) -> None:
    with running_pool(tmp_path / "pool", hosts=1) as pool:
        files = tmp_path / "billing"
        vmpool(pool, "consumer", "create", "billing", "--directory", str(files))
        assert "exists" in refusal(pool, "consumer", "create", "x", "--directory", str(files))
        refusal(pool, "consumer", "create", "billing", "--directory", str(tmp_path / "again"))
        assert not (tmp_path / "again").exists()
        assert [row["name"] for row in json_output(pool, "consumer", "list")] == ["billing"]
        assert {file.stat().st_mode & 0o077 for file in (files, *files.iterdir())} == {0}
        run_vmpool(files, "consumer", "revoke", "billing", code=1)  # The token is read-only.
        (url,) = nats_settings(files)["servers"]
        until(lambda: asyncio.run(can_read_events(files, url)), what="the consumer is accepted")

        published = asyncio.run(follow_until_revoked(pool, files, url))

        assert not asyncio.run(can_read_events(files, url))
        run_vmpool(files, "audit", code=1)
        with pool.session() as xenapi:
            audited = xenapi.event.get_log({"limit": "1000"})
    assert published == audited[: len(published)]
    for entry in audited:
        assert_matches_schema(entry)
    assert [x["message"] for x in audited if x["object_class"] == "subject"] == [
        "the event consumer billing was created",
        "was denied subject.destroy on billing: the role does not allow it",
        "billing was deleted, and can no longer log in",
    ]
    assert not [x for x in ((files / "token").read_text(), pool.password) if x in repr(audited)]


async def follow_until_revoked(pool: RunningPool, files: Path, url: str) -> list[dict[str, str]]:
    """Watch a VM's life on its subject, revoke the consumer, and return the stream's events."""

    async def run(*words: str) -> None:
        await asyncio.to_thread(vmpool, pool, *words)

    settings = nats_settings(files)
    uuid = await asyncio.to_thread(create_vm, pool, "web")
    async with connected_consumer(files, url) as client, asyncio.timeout(RESPONSE_TIMEOUT_S):
        live = await client.subscribe(settings["subject"].replace(">", f"VM.{uuid}.*"))
        await confirm_subscriptions(client)
        await run("vm", "start", "web")
        await run("vm", "stop", "web", "--force")
        await run("vm", "destroy", "web", "--yes")
        types = list[str]()
        while "VmDestroyed" not in types:
            types.append(json.loads((await live.next_msg(RESPONSE_TIMEOUT_S)).data)["type"])
        assert [x for x in types if x in LIFE] == LIFE
        streams = client.jetstream()
        last = await streams.get_last_msg(settings["stream"], settings["subject"], direct=True)
        stored = [
            await streams.get_msg(settings["stream"], position, direct=True)
            for position in range(1, (last.seq or 0) + 1)
        ]
        await run("consumer", "revoke", "billing")
        while client.is_connected:  # noqa: ASYNC110 - the library sets no event
            await asyncio.sleep(0.05)
    return [json.loads(message.data or b"") for message in stored]
