"""The files with the data of simulated disks."""

from pathlib import Path

from host_agent.shell.simulated.images import SimulatedImages


def test_two_empty_disks_keep_their_own_sizes(tmp_path: Path) -> None:
    images = SimulatedImages(tmp_path)
    files = [images.materialize("", size) for size in (4_096, 512)]
    assert [file.stat().st_size for file in files] == [4_096, 512]
