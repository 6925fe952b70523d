"""SR types, LUNs, and disk image formats."""
