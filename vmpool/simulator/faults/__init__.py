"""The faults that can be injected."""
