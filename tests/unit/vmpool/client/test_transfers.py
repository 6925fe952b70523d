"""An error in the body of an HTTP response reaches the user in full."""

from unittest.mock import Mock

import pytest

from vmpool.client import transfers
from vmpool.client.errors import ApiError


@pytest.mark.parametrize(
    "description",
    [
        ["BACKUP_FAILED", "cannot build the helper VM"],
        ["OPERATION_NOT_ALLOWED", "the disk is in use"],
        ["VALUE_NOT_SUPPORTED", "format", "vmdk", "use raw or qcow2"],
        ["HANDLE_INVALID", "VDI", "OpaqueRef:1"],
        ["INTERNAL_ERROR"],
        [],
    ],
)
def test_a_sentence_remains_one_parameter(description: list[str]) -> None:
    response = Mock(status=500, read=f"{' '.join(description)}\n".encode)
    with pytest.raises(ApiError) as raised:
        transfers._check_status(response)
    assert raised.value.description == description
