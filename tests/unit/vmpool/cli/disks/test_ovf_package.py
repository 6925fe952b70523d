"""Every OVF packaging yields complete disks, and no file outside the package is read."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.ovf import CPUS, MEMORY, disk, ovf
from vmpool.cli.disks.ovf_package import open_package
from vmpool.cli.vm.vm_import import OVF, detect_export_format
from vmpool.client.errors import OperationError
from vmpool.client.input_file import HEAD_BYTES, open_input, read_chunks

# More than is read to know what a file is. An archive may leave out what is empty.
HOLE = HEAD_BYTES + 5
FIRST, SECOND = b"first" + bytes(HOLE) + os.urandom(1014), os.urandom(HEAD_BYTES + 512)
MANIFEST = "sha256sum --tag * | sed 's/^SHA256 /SHA256/' > /tmp/$$.mf && mv /tmp/$$.mf vm.mf"
NEEDS_XZ = pytest.mark.skipif(not shutil.which("xz"), reason="needs the Debian package xz-utils")


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """A package that is not packed."""
    place = tmp_path / "package"
    place.mkdir()
    with (place / "a.img").open("wb") as file:
        file.write(FIRST[:5])
        file.seek(5 + HOLE)
        file.write(FIRST[5 + HOLE :])
    (place / "b.img").write_bytes(SECOND)
    (place / "vm.ovf").write_bytes(ovf(CPUS + MEMORY + disk("a") + disk("b", 1), disks="ab"))
    return place


def run(command: str, folder: Path) -> None:
    subprocess.run(["bash", "-ec", command], cwd=folder, check=True)


def disks_in(place: Path) -> list[bytes]:
    """What the disks of a package are."""
    found = []
    with open_input(str(place)) as given:
        assert detect_export_format(given) == OVF
        with open_package(given) as package:
            for each in package.vms[0].disks:
                with package.disk_file(each) as image:
                    found.append(b"".join(read_chunks(image.input.file)))
    return found


@pytest.mark.parametrize(
    "pack",
    [
        "tar -cf ../vm.ova vm.ovf a.img b.img",
        "tar -cf ../vm.ova b.img a.img vm.ovf",
        "tar -cf ../vm.ova .",
        "tar -cf ../vm.ova ../package 2> /dev/null",
        "tar -cf ../vm.ova --format=pax .",
        "tar -cf ../vm.ova --sparse .",
        "tar -cf ../vm.ova --sparse --format=pax .",
        "tar -czf ../vm.ova .",
        pytest.param("tar -cJf ../vm.ova .", marks=NEEDS_XZ),
        "cp vm.ovf ._vm.ovf; tar -cf ../vm.ova .",
        "gzip -n a.img; mv a.img.gz a.img; tar -cf ../vm.ova .",
        "split -b 90K -a 9 -d a.img a.img.; rm a.img; tar -cf ../vm.ova .",
        "gzip a.img; split -b 1K -a 9 -d a.img.gz a.img.; rm a.img.gz; tar -cf ../vm.ova .",
        "mv a.img 'a b.img'; sed -i s/a.img/a%20b.img/ vm.ovf; tar -cf ../vm.ova .",
        "cp * ..; mv ../vm.ovf ../vm.ova",
        "mkfifo ../vm.ova; tar -c . > ../vm.ova &",
    ],
)
def test_the_disks_are_the_same_however_they_are_packed(folder: Path, pack: str) -> None:
    run(f"{MANIFEST}; {pack}" if "img" not in pack else pack, folder)
    assert disks_in(folder.parent / "vm.ova") == [FIRST, SECOND]


@pytest.mark.parametrize("name", ["a.img", "b.img", "vm.ovf"])
def test_a_file_that_does_not_match_the_manifest_is_rejected(folder: Path, name: str) -> None:
    run(f"{MANIFEST}; printf '%512s' '' >> {name}; tar -cf ../vm.ova .", folder)
    with pytest.raises(OperationError, match=f"{name} is damaged or was modified"):
        disks_in(folder.parent / "vm.ova")


@pytest.mark.parametrize(
    ("manifest", "cause"),
    [
        ("sha256sum $PWD/*.img > vm.mf", "a.img is damaged"),
        ("sha256sum *.img > OTHER.MF; cp a.img ._OTHER.MF", "a.img is damaged"),
        ("sha256sum b.img > vm.mf", "a.img cannot be verified"),
        ("sha256sum *.img | iconv -t utf-16 > vm.mf", "vm.mf cannot be used: it is not UTF-8"),
    ],
)
def test_no_manifest_lets_a_changed_disk_pass(folder: Path, manifest: str, cause: str) -> None:
    run(f"{manifest}; printf '%512s' '' >> a.img; tar -cf ../vm.ova .", folder)
    with pytest.raises(OperationError, match=cause):
        disks_in(folder.parent / "vm.ova")


@pytest.mark.parametrize("name", ["vm.ovf", "vm.mf"])
def test_a_huge_descriptor_or_manifest_is_refused(folder: Path, name: str) -> None:
    run(f"truncate -s 8G {name}", folder)
    with pytest.raises(OperationError, match=f"{name} is larger than the limit"):
        disks_in(folder / "vm.ovf")


@pytest.mark.parametrize("name", ["../secret.img", "{}/secret.img", "link.img", "http://x/a.img"])
def test_a_package_names_no_file_outside_of_itself(folder: Path, name: str) -> None:
    secret = folder.parent / "secret.img"
    secret.write_bytes(b"secret")
    (folder / "link.img").symlink_to(secret)
    text = (folder / "vm.ovf").read_text().replace("a.img", name.format(folder.parent))
    (folder / "vm.ovf").write_text(text)
    with pytest.raises(OperationError, match="is missing"):
        disks_in(folder / "vm.ovf")


def test_an_archive_without_a_descriptor_is_rejected_with_advice(folder: Path) -> None:
    run("tar -cf ../vm.ova a.img", folder)
    with pytest.raises(OperationError, match="Unpack it first with tar -xf"):
        disks_in(folder.parent / "vm.ova")
