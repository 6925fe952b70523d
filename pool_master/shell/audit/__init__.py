"""The audit log: its index (index.py), its queries, and the publication of events."""
