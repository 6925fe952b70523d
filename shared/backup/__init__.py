"""Restore points, retention rules, resume points, and the pool's state for jobs and replicas."""
