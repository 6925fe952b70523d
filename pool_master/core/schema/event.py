"""What every event of the log is. pool_master/core/log/events.py has the list of all."""

from msgspec import Struct


class Event(Struct, frozen=True, omit_defaults=True, gc=False):
    """A fact of the log. Each kind is a subclass, and has a function that `applies` it."""
