"""Restores of a backup in place: `planning` selects disks, `staging` holds them, `swap` ends it."""
