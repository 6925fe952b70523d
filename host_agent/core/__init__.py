"""The agent's decisions and data formats, as pure functions."""
