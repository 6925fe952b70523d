"""Dispatch of API calls, role checks, and waiting for tasks."""
