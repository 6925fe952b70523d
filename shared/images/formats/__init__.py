"""Export formats, detection of corrupt imports, and the allocated blocks of a disk."""
