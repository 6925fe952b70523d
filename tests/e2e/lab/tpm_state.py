"""Finds the secrets in the state of a TPM."""


def secrets_of(held: bytes) -> set[bytes]:
    """Return all that may be random numbers of a TPM, by which it derives its keys."""
    pieces = {held[start : start + 32] for start in range(len(held) - 31)}
    return {piece for piece in pieces if len({*piece}) > 24}
