"""The recorded errors of apt 2.6 (Debian 12) and 3.0 (Debian 13) get the same explanation."""

from typing import Final

import pytest

from vmpool.machine.jobs.repository import _explain_apt_error

GPGV: Final = "W: GPG error: http://127.0.0.1/a ./ InRelease: The following signatures"
SQV: Final = (
    "W: OpenPGP signature verification failed: http://127.0.0.1/a ./ InRelease: Sub-process "
    "/usr/bin/sqv returned an error code (1), error message is:"
)


@pytest.mark.parametrize(
    ("why", "debian_12", "debian_13"),
    [
        (
            "signed by a key that this machine does not know",
            f"{GPGV} couldn't be verified because the public key is not available: NO_PUBKEY "
            "BF058DAB7AB4BF53",
            f"{SQV} Missing key 2E3335C5BECF4D296967FBB7BF058DAB7AB4BF53, which is needed to "
            "verify signature.",
        ),
        (
            "changed after it had been signed",
            f"{GPGV} were invalid: BADSIG 86058D6715D284DA a@x",
            f"{SQV} Verifying signature:            Message has been manipulated",
        ),
        (
            "check the clock of this machine",
            "E: Release file for http://127.0.0.1/a/./InRelease is not valid yet (invalid for "
            "another 1099d 5h 54min 42s). Updates for this repository will not be applied.",
            f"{SQV} Verifying signature:            Not live until 2029-12-31T23:30:00Z",
        ),
    ],
    ids=["unknown key", "modified index", "signed in the future"],
)
def test_a_refused_index_is_explained_on_both_releases(
    why: str, debian_12: str, debian_13: str
) -> None:
    assert why in _explain_apt_error(debian_12)
    assert why in _explain_apt_error(debian_13)
