"""Values for `pytestmark` that several files of lab tests share."""

from typing import Final

import pytest

from deploy.lab.guest import real_guests_unavailable_reason
from deploy.lab.preflight import lab_unavailable_reason

REASON: Final = real_guests_unavailable_reason()

NEEDS_MACHINES: Final = [
    pytest.mark.lab,
    pytest.mark.nats,
    pytest.mark.skipif(bool(lab_unavailable_reason()), reason="needs root and namespaces"),
]
NEEDS_REAL_GUESTS: Final = [
    pytest.mark.lab,
    pytest.mark.libvirt,
    pytest.mark.nats,
    pytest.mark.skipif(REASON is not None, reason=str(REASON)),
]
NIGHTLY_WITH_REAL_GUESTS: Final = [
    *NEEDS_REAL_GUESTS,
    pytest.mark.nightly,
    pytest.mark.timeout(900),
]
