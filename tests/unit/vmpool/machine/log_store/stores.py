"""A log store that cannot be repaired."""

from shared.messaging.bus import BusUnavailable
from shared.messaging.topics import Topics
from vmpool.machine.log_store.resync import RepairError

TOPICS = Topics("sim")


class Unrepairable:
    def __init__(self) -> None:
        self.silent = 0

    async def expected_end(self) -> int:
        return 0

    async def repair(self) -> None:
        raise RepairError("no other is there")

    async def finish(self) -> None:
        if self.silent:
            self.silent -= 1
            raise BusUnavailable("no answer")
