"""Compares and repairs the host state on which running guests depend. Start at `watch`."""
