"""The retry loop of blocking code."""

import time
from collections.abc import Callable


def retry[T, E: Exception](
    attempt: Callable[[], T],
    errors: tuple[type[E], ...],
    *,
    timeout_s: float,
    delay_s: float,
    on_error: Callable[[E], object] = lambda _error: None,
) -> T:
    """Return the result of `attempt`, and repeat it after `delay_s` if it raises one of `errors`.

    The first error after `timeout_s` is raised. `on_error` gets each earlier one, and can end the
    retries by raising an exception.
    """
    deadline = time.monotonic() + timeout_s
    while True:
        try:
            return attempt()
        except errors as error:
            if time.monotonic() > deadline:
                raise
            on_error(error)
        time.sleep(delay_s)
