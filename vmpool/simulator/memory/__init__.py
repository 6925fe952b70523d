"""In-memory implementations of NATS, the event log, disks and watchdogs."""
