"""A master's requests to a host that are not commands, as for consoles, metrics and transfers."""
