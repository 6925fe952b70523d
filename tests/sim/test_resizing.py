"""The invariants hold under faults while clients resize their VMs."""

from collections import Counter

import pytest

from shared.protocol.hotplug import MEMORY_STEP, MIB
from vmpool.simulator.clients.client import Client
from vmpool.simulator.runs.simulation import simulate


@pytest.mark.nightly
def test_resizes_keep_the_invariants(monkeypatch: pytest.MonkeyPatch) -> None:
    other_action, outcomes = Client._perform_random_action, Counter[bool]()

    async def resize_or_other_action(client: Client) -> None:
        vms, rng = await client._vms(), client._rng
        if not vms or rng.random() < 0.6:
            await other_action(client)
            return
        vm, memory = rng.choice(vms), 600 * MIB + rng.randrange(8) * MEMORY_STEP
        remark = await client.session.call("VM.resize", vm, str(memory), str(rng.randrange(3)))
        outcomes["guest agent" in remark] += 1

    monkeypatch.setattr(Client, "_perform_random_action", resize_or_other_action)
    assert [outcome.violations for outcome in map(simulate, range(4))] == [()] * 4
    assert outcomes[True], "no guest has grown while it ran"
