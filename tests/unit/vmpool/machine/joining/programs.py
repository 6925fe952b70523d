"""A stand-in for a machine's programs that records what is requested of them."""

from vmpool.machine.system.services import SystemdServices


class NotedPrograms(SystemdServices):
    """Programs that are not there; the process that uses them dies before it restarts any, until `is_well`."""

    def __init__(self) -> None:
        self.is_well = False
        self.done: list[str] = []

    def reload_nats(self) -> None:
        self.done.append("reload")

    def restart(self, unit: str) -> None:
        if not self.is_well:
            raise KeyboardInterrupt
        self.done.append(unit)
