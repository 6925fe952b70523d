"""Hand-written scenarios (docs/reference/scenarios.md) and their runner."""
