"""Runs a job worker that signs its S3 requests with the real time.

The S3 server and restic are Go programs, whose clocks the test cannot set. The server refuses a
request that is dated more than 15 minutes ahead, so no VM would get its own repository.
"""

import ctypes
import runpy
from datetime import UTC, datetime

from vmpool.backup.targets import s3_requests


def sign_with_real_time() -> None:
    """Date the signatures by the C library's own `time`, which the preloaded library hides."""
    real_time, sign = ctypes.CDLL("libc.so.6").time, s3_requests.signed_headers
    real_time.restype = ctypes.c_long

    def signed_headers(
        url: str, region: str, _now: datetime, method: str = "GET", content: bytes | None = None
    ) -> dict[str, str]:
        return sign(url, region, datetime.fromtimestamp(real_time(None), UTC), method, content)

    vars(s3_requests).update(signed_headers=signed_headers)


if __name__ == "__main__":
    sign_with_real_time()
    runpy.run_module("vmpool.machine.jobs.worker", run_name="__main__", alter_sys=True)
