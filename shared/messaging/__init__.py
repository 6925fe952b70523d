"""The message bus interface and its NATS implementation."""
