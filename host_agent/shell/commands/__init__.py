"""Queues and executes the leader's commands."""
