"""Long computations let the event loop run between their slices."""

import asyncio

from shared.process.slices import in_slices


async def test_other_callbacks_run_after_each_full_slice_only() -> None:
    seen: list[object] = []
    async for batch in in_slices(range(5), 2):
        seen.append(batch)
        asyncio.get_running_loop().call_soon(seen.append, "other")
    assert seen == [[0, 1], "other", [2, 3], "other", [4]]
