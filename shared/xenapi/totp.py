"""What masters and clients agree on about the second factor. The web UI repeats these texts."""

from typing import Final

# The reason in SESSION_AUTHENTICATION_FAILED when the password is correct but has no code.
CODE_REQUIRED: Final = (
    "a one-time code is required: append the code from your authenticator app to the password"
)
# The reason for every refusal of a user who must enrol first.
ENROLMENT_REQUIRED: Final = (
    "this pool requires a second factor: enrol with `vmpool totp enrol` or in the web UI"
)
