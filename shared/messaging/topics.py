"""The names of a pool's NATS subjects and streams.

Outside this package, a NATS subject is called a topic, because in XenAPI a subject is a user or
group.
"""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Topics:
    """The subject and stream names of one pool. `pool` consists of letters, digits and hyphens."""

    pool: str

    @property
    def log(self) -> str:
        """The subject for event log records, on which only masters may publish."""
        return f"vmpool.{self.pool}.log"

    @property
    def log_stream(self) -> str:
        """The stream that stores `log`."""
        return f"vmpool-{self.pool}-log"

    def commands(self, host_uuid: str) -> str:
        """Return the request subject for a host's commands, which it acknowledges on receipt."""
        return f"vmpool.{self.pool}.host.{host_uuid}.command"

    @property
    def all_commands(self) -> str:
        """The wildcard subject for the commands of all hosts."""
        return f"vmpool.{self.pool}.host.*.command"

    def reports(self, host_uuid: str) -> str:
        """Return the request subject for a host's reports.

        The leader responds once the resulting events are in the event log.
        """
        return f"vmpool.{self.pool}.host.{host_uuid}.report"

    @property
    def all_reports(self) -> str:
        """The wildcard subject for the reports of all hosts."""
        return f"vmpool.{self.pool}.host.*.report"

    def lease(self, host_uuid: str) -> str:
        """Return the request subject for a host's lease requests."""
        return f"vmpool.{self.pool}.host.{host_uuid}.lease"

    def requests(self, host_uuid: str) -> str:
        """Return the subject for requests that a host answers directly, such as console I/O."""
        return f"vmpool.{self.pool}.host.{host_uuid}.request"

    @property
    def all_leases(self) -> str:
        """The wildcard subject for the lease requests of all hosts."""
        return f"vmpool.{self.pool}.host.*.lease"

    def event(self, class_name: str, object_uuid: str, event_type: str) -> str:
        """Return the subject on which an event is published as JSON for external subscribers."""
        return f"vmpool.{self.pool}.event.{class_name}.{object_uuid}.{event_type}"

    @property
    def all_events(self) -> str:
        """The wildcard subject for all published events of the pool."""
        return f"vmpool.{self.pool}.event.>"

    @property
    def event_stream(self) -> str:
        """The stream that stores `event`."""
        return f"vmpool-{self.pool}-events"

    def witness(self, master: str) -> str:
        """Return the request subject on which leaders contact a master as a witness.

        The master's name is hex-encoded, so it may be any text.
        """
        return f"vmpool.{self.pool}.master.{master.encode().hex()}.witness"

    def store(self, master: str) -> str:
        """Return the request subject for querying a master's machine about its log store."""
        return f"vmpool.{self.pool}.master.{master.encode().hex()}.store"

    @property
    def checkpoints(self) -> str:
        """The subject on which masters send signed checkpoints for the other masters to store.

        An empty message requests the stored checkpoints. No stream is used.
        """
        return f"vmpool.{self.pool}.checkpoints"

    @property
    def old_records(self) -> str:
        """The subject on which any master serves records that were trimmed from the stream."""
        return f"vmpool.{self.pool}.old-records"

    @property
    def leader_bucket(self) -> str:
        """The KV bucket with the leader key."""
        return f"vmpool-{self.pool}-leader"


def host_of(subject: str) -> str:
    """Return the host UUID in a per-host subject."""
    return subject.split(".")[3]
