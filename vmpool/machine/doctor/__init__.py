"""The checks of `vmpool doctor`."""
