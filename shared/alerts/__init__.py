"""The catalog of all alerts."""
