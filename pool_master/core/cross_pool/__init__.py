"""Migration to and from another pool (`VM.migrate_send`)."""
