"""A master's Prometheus metrics, served at GET /metrics.

Each master has its own registry, because the simulator runs many in one process.
"""

from prometheus_client import CollectorRegistry, Counter, Gauge

from shared.process.metrics import duration_histogram


class Metrics:
    """The metrics of one master."""

    def __init__(self) -> None:
        self.registry = registry = CollectorRegistry()
        self.is_leader = Gauge(
            "vmpool_is_leader", "1 while this master leads, otherwise 0", registry=registry
        )
        self.calls = duration_histogram(
            "vmpool_api_call",
            "Duration of API calls, from the parsed request to the response, by XenAPI class and "
            "method",
            registry,
            ["class", "method"],
        )
        self.appends = duration_histogram(
            "vmpool_log_append", "Duration of appends to the event log, until stored", registry
        )
        self.replays = duration_histogram(
            "vmpool_log_replay",
            "Duration of loading the pool state from the log replica and the event log, at "
            "startup and after losing the leadership",
            registry,
        )
        self.loop_lag = duration_histogram("vmpool_loop_lag", "Lag of the leader's loop", registry)
        self.log_findings = Gauge(
            "vmpool_log_findings",
            "Number of problems that the last verification found in the event log or its replica",
            registry=registry,
        )
        self.host_commands = duration_histogram(
            "vmpool_host_command",
            "Duration of commands to hosts, from the first send to the host's result, by command",
            registry,
            ["command"],
        )
        self.host_commands_sent = Counter(
            "vmpool_host_commands_sent", "Commands sent, including retries", registry=registry
        )
        self.host_reports = Counter(
            "vmpool_host_reports", "Accepted reports from hosts", registry=registry
        )
        self.host_reports_rejected = Counter(
            "vmpool_host_reports_rejected",
            "Rejected messages from hosts, by reason",
            ["reason"],
            registry=registry,
        )
        self.lease_requests = Counter(
            "vmpool_lease_requests",
            "Lease requests from hosts, by answer (granted or refused)",
            ["answer"],
            registry=registry,
        )
