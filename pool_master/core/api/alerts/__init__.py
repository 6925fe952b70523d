"""API methods for alerts and their channels, and the content of notifications."""
