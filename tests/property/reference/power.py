"""Model of the calls that start, stop, migrate and suspend a guest.

See docs/api/VM.md.
"""

from tests.property.reference.rules import (
    ALIVE,
    HALTED,
    PAUSED,
    RUNNING,
    SUSPENDED,
    Foreseen,
    Rules,
    nothing,
    refused,
)


class Power(Rules):
    """What becomes of a guest."""

    def vm_start(self, ref: str, is_paused: bool, _force: bool) -> Foreseen:
        return self.brought_up(ref, is_paused=is_paused, host="", operation="start")

    def vm_start_on(self, ref: str, host: str, is_paused: bool, _force: bool) -> Foreseen:
        return self.brought_up(ref, is_paused=is_paused, host=host, operation="start_on")

    def vm_resume(self, ref: str, is_paused: bool, _force: bool) -> Foreseen:
        return self.brought_up(ref, is_paused=is_paused, host="", operation="resume")

    def vm_resume_on(self, ref: str, host: str, is_paused: bool, _force: bool) -> Foreseen:
        return self.brought_up(ref, is_paused=is_paused, host=host, operation="resume_on")

    def vm_pause(self, ref: str) -> Foreseen:
        return self.simple(ref, "pause", PAUSED)

    def vm_unpause(self, ref: str) -> Foreseen:
        return self.simple(ref, "unpause", RUNNING)

    def vm_clean_shutdown(self, ref: str) -> Foreseen:
        return self.simple(ref, "clean_shutdown", HALTED)

    def vm_hard_shutdown(self, ref: str) -> Foreseen:
        return self.simple(ref, "hard_shutdown", HALTED)

    def vm_suspend(self, ref: str) -> Foreseen:
        return self.simple(ref, "suspend", SUSPENDED)

    def vm_clean_reboot(self, ref: str) -> Foreseen:
        return self.simple(ref, "clean_reboot", RUNNING, attaches=True)

    def vm_hard_reboot(self, ref: str) -> Foreseen:
        return self.simple(ref, "hard_reboot", RUNNING, attaches=True)

    def vm_pool_migrate(self, ref: str, host: str, _options: dict[str, str]) -> Foreseen:
        """To where it is already: nothing happens, or it is refused."""
        if host not in self.hosts:
            return self.no_such_host(ref, host, "pool_migrate")
        if error := self.operation_error(ref, "pool_migrate"):
            return refused(*error)
        errors = self.boot_errors(ref, host)
        if host == self.vms[ref].host:
            same = [*errors, ("OPERATION_NOT_ALLOWED",), ("VM_MIGRATE_FAILED", ref)]
            return Foreseen(refusals=same, effect=nothing)
        if errors:
            return Foreseen(refusals=errors)
        return Foreseen(effect=lambda _answer: self.becomes(ref, RUNNING, host))

    def vm_power_state_reset(self, ref: str) -> Foreseen:
        """Never while its host can be asked."""
        vm = self.vms[ref]
        if vm.power_state in ALIVE:
            return refused("HOST_IS_LIVE", vm.host)
        return Foreseen(effect=lambda _answer: self.becomes(ref, HALTED))
