"""Service logging: one JSON object per line on standard error, at level info and above.

Tracebacks do not show local variables, because these may hold passwords and session references.
"""

import contextlib
import logging
import sys

import structlog


class _LossyLogger(structlog.PrintLogger):
    """Drops a message that cannot be written, because a full disk must not stop a service."""

    def msg(self, message: str) -> None:
        with contextlib.suppress(OSError):
            super().msg(message)

    debug = info = warning = error = critical = msg


def log_as_json() -> None:
    """Configure structlog for JSON output. Call this once, from a service's main function.

    Messages at level info and above go to standard error, one per line, with their level and a UTC
    timestamp.
    """
    logger = _LossyLogger(sys.stderr)
    structlog.configure(
        processors=[
            structlog.processors.add_log_level,
            structlog.processors.TimeStamper(fmt="iso", utc=True),
            structlog.processors.format_exc_info,
            structlog.processors.JSONRenderer(),
        ],
        wrapper_class=structlog.make_filtering_bound_logger(logging.INFO),
        logger_factory=lambda *_: logger,
    )
