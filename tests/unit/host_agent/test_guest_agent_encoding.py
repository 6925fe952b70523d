"""A guest agent's response that is not UTF-8 is ignored, and its other responses are kept."""

from typing import Any
from unittest.mock import Mock

import libvirt_qemu
import pytest

HOST_NAME = 8
XML = """<domain><devices><channel type='unix'>
<target type='virtio' name='org.qemu.guest_agent.0' state='connected'/>
</channel></devices></domain>"""


@pytest.mark.parametrize(
    "error", [UnicodeDecodeError("utf-8", b"\xff", 0, 1, "invalid start byte"), SystemError()]
)
def test_a_host_name_that_is_not_utf_8_is_ignored(
    error: Exception, monkeypatch: pytest.MonkeyPatch
) -> None:
    from host_agent.shell.libvirt.guest import query_guest_info

    def guest_info(kinds: int, _flags: int) -> dict[str, Any]:
        if kinds & HOST_NAME:
            raise error
        return {"os.id": "debian"}

    monkeypatch.setattr(libvirt_qemu, "qemuAgentCommand", Mock(side_effect=error))
    domain = Mock(XMLDesc=lambda _: XML, controlInfo=lambda: (0, 0, 0), guestInfo=guest_info)
    sight = query_guest_info(domain)
    assert sight is not None
    assert (sight.hostname, sight.system) == ("", {"id": "debian"})
