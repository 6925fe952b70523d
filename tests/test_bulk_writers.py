"""House rule: code that writes in bulk runs under a space claim.

See docs/design/storage.md#free-space.
"""

import re
from typing import Final

import pytest

from tests.source_files import PRODUCT, ROOT, name_of, python_files

# The calls through which the product writes the data of disks, of memory or of backups.
BULK_WRITE: Final = re.compile(
    r"""\("(?:convert|commit|rebase)",|"restore", \w+\.id|writes=True|\bcopy_into\(|(?<!\.)\bdownload\("""
    r"|\.(?:run_disk_job|blockCommit|blockPull|blockRebase|blockCopy|backupBegin)\b"
    r"|\breceive\(.*EXPORT_PATH|hypervisor\.(?:suspend|dump)\b|\bmemory=path\b"
)
CLAIM: Final = re.compile(
    r"\b(?:claim_space|guard_space|claim_for_copies|reserve_memory_image|claim_directory|guard_download)\("
)
# The master only relays disk data to hosts.
WRITERS: Final = (*(x for x in PRODUCT if x not in ("pool_master", "shared")), "shared/images")
AGENT: Final = "host_agent/shell/"
# Modules whose bulk writes run under the claim of another module.
CLAIMED_BY: Final = {
    f"{AGENT}images/offline_merges.py": f"{AGENT}commands/merges.py",
    "vmpool/backup/targets/bucket_writer.py": "vmpool/backup/targets/image_streams.py",
    "shared/images/qemu_img.py": f"{AGENT}storage/volumes.py",
    f"{AGENT}libvirt/disk_copy_jobs.py": f"{AGENT}commands/live_copies.py",
    f"{AGENT}libvirt/image_chains.py": f"{AGENT}commands/merges.py",
    f"{AGENT}transfers/imported_images.py": f"{AGENT}transfers/disks.py",
}
EXEMPT: Final = {
    "shared/images/image_map.py": "only discards data",
    f"{AGENT}simulated/storage.py": "simulates storage",
    f"{AGENT}storage/ceph_vtpms.py": "writes a TPM's state to a small image of fixed size",
    f"{AGENT}storage/lvm/images.py": "writes to a thick volume, which owns its space",
    "vmpool/backup/targets/schedule_secrets.py": "writes only a password to restic",
    "vmpool/backup/targets/vm_catalog.py": "writes only a short text to restic",
    "vmpool/cli/disks/contents.py": "exports to a file that the user names",
    "vmpool/cli/disks/ova.py": "exports to a file that the user names",
    "vmpool/cli/disks/raw_export.py": "exports to a file that the user names",
    "vmpool/cli/vm/vm_export.py": "exports to a file that the user names",
    "vmpool/importing/guest_converter.py": "is ended by overlays.py when space runs low",
    "vmpool/importing/vmware/passes.py": "only compares an export, and stores nothing",
}


def is_unclaimed(text: str) -> bool:
    """Return whether a module writes in bulk without claiming space itself."""
    calls = re.sub(r"def \w+", "", text)
    return bool(BULK_WRITE.search(calls)) and not CLAIM.search(calls)


def test_every_bulk_writer_claims_space() -> None:
    """A new writer claims space itself, or is added to one of the two tables above."""
    texts = {name_of(path): path.read_text(encoding="utf-8") for path in python_files(*WRITERS)}
    unclaimed = {name for name, text in texts.items() if is_unclaimed(text)}
    assert unclaimed - {*CLAIMED_BY, *EXEMPT} == set()
    assert [x for x in CLAIMED_BY.values() if not CLAIM.search(texts[x])] == []
    assert [name for name in (*CLAIMED_BY, *EXEMPT) if not (ROOT / name).exists()] == []


@pytest.mark.parametrize(
    "source", ['await run(("convert", a, b))', "domain.blockPull(disk)", "download(client, path)"]
)
def test_a_writer_without_a_claim_is_found(source: str) -> None:
    assert is_unclaimed(source)
    assert not is_unclaimed(f"with claim_space(request): {source}")
