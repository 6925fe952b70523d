"""Decides when a machine requests a certificate, and whether it installs the result.

A certificate that was signed with a wrong clock is not yet valid, or has expired, once the clock is
corrected. Two rules keep such a certificate out of use:

- A jump of the local clock is ignored until it has lasted for SETTLE_PERIOD_S.
- A certificate from another machine does not replace a valid one unless it is valid by the local
  clock too.
"""

import time
from collections.abc import Callable
from datetime import UTC, datetime
from functools import partial
from typing import Final

import structlog

from shared.process.backoff import Backoff
from vmpool.machine.config.certificate_authority import is_valid_at

# Certificates are backdated by a day, so smaller jumps do no harm.
JUMP_S_MIN: Final = 3_600.0
SETTLE_PERIOD_S: Final = 30.0
# Masters sign a limited number of certificates for each machine, so requests must back off.
RETRY_DELAY_S_MIN: Final = 30.0
RETRY_DELAY_S_MAX: Final = 86_400.0
_UPTIME: Final = partial(time.clock_gettime, time.CLOCK_BOOTTIME)

log = structlog.get_logger(__name__)


class CertificateRenewal:
    """The clock-jump filter and retry backoff for a machine's certificate renewal.

    `wall_clock` returns the Unix time, and `uptime` the seconds since boot.
    """

    def __init__(
        self, wall_clock: Callable[[], float] = time.time, uptime: Callable[[], float] = _UPTIME
    ) -> None:
        self._wall_clock, self._uptime = wall_clock, uptime
        self._offset_s = wall_clock() - uptime()
        # The offset after a jump, and the uptime at which it was first seen.
        self._jump: tuple[float, float] | None = None
        self._retry_at = 0.0
        self._backoff = Backoff(initial_s=RETRY_DELAY_S_MIN, max_s=RETRY_DELAY_S_MAX)
        # If the local clock is the slow one, a deferred certificate becomes valid in time.
        self._deferred = ""

    def now(self) -> datetime:
        """Return the current time, ignoring a clock jump until it has lasted SETTLE_PERIOD_S.

        Jumps below JUMP_S_MIN take effect immediately. Accepting a larger one ends the current
        backoff delay.
        """
        uptime = self._uptime()
        offset_s = self._wall_clock() - uptime
        if abs(offset_s - self._offset_s) < JUMP_S_MIN:
            self._offset_s, self._jump = offset_s, None
        elif self._jump is None or abs(offset_s - self._jump[0]) >= JUMP_S_MIN:
            self._jump = offset_s, uptime
        elif uptime - self._jump[1] >= SETTLE_PERIOD_S:
            self._offset_s, self._jump, self._retry_at = offset_s, None, 0.0
        return datetime.fromtimestamp(uptime + self._offset_s, UTC)

    @property
    def may_request(self) -> bool:
        """Whether the backoff delay after an invalid certificate has passed."""
        return self._uptime() >= self._retry_at

    @property
    def deferred(self) -> str:
        """The received certificate that is not valid yet by the local clock; "" if there is none."""
        return self._deferred

    def select_replacement(self, received: str, *, current: str) -> str:
        """Return the certificate that should replace `current`, or "" to keep `current`.

        The received certificate is preferred, then a deferred one, if it is valid now. An invalid
        received certificate starts a backoff delay. It is deferred if `current` is valid, and
        returned otherwise. `received` is "" if no master has sent a certificate.
        """
        now = self.now()
        for certificate in (received, self._deferred):
            if certificate and is_valid_at(certificate, now):
                self._deferred = ""
                self._backoff.reset()
                return certificate
        if not received:
            return ""
        log.warning("machine.certificate_not_valid", why="the master's clock differs from ours")
        self._retry_at = self._uptime() + self._backoff.next_delay_s()
        if current and is_valid_at(current, now):
            self._deferred = self._deferred or received
            return ""
        return received
