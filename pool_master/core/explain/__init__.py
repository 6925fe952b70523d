"""The reasons for an object's state, which `vmpool why` shows."""
