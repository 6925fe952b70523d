"""Certificates, time, randomness, and the nats-server of a single machine."""
