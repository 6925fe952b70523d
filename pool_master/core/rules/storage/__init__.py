"""Disk chains, merges, space estimates, SR types and storage fencing."""
