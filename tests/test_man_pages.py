"""The generated manual pages are complete, and `man` renders them."""

import re
import shutil
import subprocess

import pytest

from docs.man_pages import man_pages


@pytest.fixture(scope="module")
def pages() -> dict[str, str]:
    return dict(man_pages())


def test_each_command_has_a_page_that_its_group_refers_to(pages: dict[str, str]) -> None:
    text = "".join(pages.values()).replace("\\-", "-")
    assert {*re.findall(r"\\fB(vmpool[\w-]*)\\fP\(1\)", text)} == {*pages}
    assert "vmpool-xe" not in pages


@pytest.mark.skipif(shutil.which("groff") is None, reason="there is no groff")
def test_all_pages_render_without_warnings_and_show_arguments_and_options(
    pages: dict[str, str],
) -> None:
    def render(source: str) -> str:
        argv = ["groff", "-man", "-Kutf8", "-Tutf8", "-P-cbou", "-wmac", "-wchar", "-wescape"]
        done = subprocess.run(argv, input=source, capture_output=True, text=True, check=True)
        assert done.stderr == ""
        return " ".join(done.stdout.split())

    render("".join(pages.values()))
    page = render(pages["vmpool-vm-migrate"])
    assert "VM Name, UUID or reference." in page
    assert "--to HOST Destination host." in page
