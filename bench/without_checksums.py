"""Runs the `vmpool` command without computing checksums, as the baseline of `bench.backups`.

A backup is written without checksums. A restore reads the same blocks as usual, but does not hash
them.
"""

from vmpool.backup.store import description
from vmpool.backup.store import directory as store
from vmpool.backup.store.checksums import ChecksumTable
from vmpool.cli.app import main
from vmpool.client.transfers import atomic_output

if __name__ == "__main__":
    # unittest.mock would add its own import time to the baseline.
    vars(description).update(FORMAT_WITH_CHECKSUMS=description.FORMAT)
    vars(store).update(record_checksums=lambda image, *_: atomic_output(image))
    vars(store).update(write_manifest=lambda *_: None)
    ChecksumTable.mismatches = lambda *_: iter(())  # type: ignore[method-assign, assignment]
    main()
