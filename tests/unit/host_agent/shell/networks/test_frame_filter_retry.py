"""The frame filter keeps running when `ip` fails or times out."""

import asyncio
from pathlib import Path
from typing import Any, NoReturn
from uuid import uuid4

import pytest

from host_agent.config import AgentConfig
from host_agent.shell.networks import enforcement, frame_filter


async def test_a_failed_listing_of_the_interfaces_is_retried(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    errors = [OSError("timed out"), LookupError("the second attempt")]

    def read_links(_taps: object) -> NoReturn:
        raise errors.pop(0)

    async def read_taps() -> dict[str, Any]:
        return {}

    monkeypatch.setattr(enforcement, "read_links", read_links)
    monkeypatch.setattr(frame_filter, "RETRY_DELAY_S", 0.0)
    config = AgentConfig(
        pool="test",
        nats_urls=("nats://127.0.0.1:4222",),
        host_uuid=str(uuid4()),
        data_dir=str(tmp_path),
    )
    enforced = frame_filter.FrameFilter(config, read_taps).enforce()
    with pytest.raises(LookupError, match="the second attempt"):
        await asyncio.wait_for(enforced, 60)
