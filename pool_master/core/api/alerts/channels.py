"""API methods that set the secrets of the alert channels and send a test alert.

All other settings of the channels are in the pool's `other_config`.
"""

from dataclasses import dataclass

from pool_master.core.rules.calls import call
from pool_master.core.schema.datamodel import STRING, Audit, map_of, secret_call, shell_call
from shared.xenapi.enums import Role


@call(
    secret_call,
    name="set_alert_secrets",
    audit=Audit.OWN_EVENT,
    role=Role.POOL_OPERATOR,
    errors=("CONCURRENT_CHANGE", "INVALID_VALUE"),
)
@dataclass(frozen=True, slots=True, kw_only=True)
class SetAlertSecrets:
    """vmpool extension: set mail-password, webhook-url or webhook-secret.

    An empty value removes a secret, and secrets that are not given stay unchanged. The masters
    store them outside the event log. other_config:alert-secrets lists the secrets that are set.
    `changes` and `expected` are made first, as by pool.apply_changes, if the secrets are valid.
    """

    value: dict[str, str]
    changes: tuple[str, ...] = ()
    expected: tuple[str, ...] = ()


@call(
    shell_call,
    name="send_test_alert",
    audit=Audit.ACTION,
    returns=map_of(STRING, STRING),
    role=Role.POOL_OPERATOR,
)
@dataclass(frozen=True, slots=True, kw_only=True)
class SendTestAlert:
    """vmpool extension: send a test notification through every alert channel now.

    Returns each channel's error, or "" for success.
    """


@call(
    shell_call,
    name="get_alert_channels",
    returns=map_of(STRING, map_of(STRING, STRING)),
    role=Role.READ_ONLY,
)
@dataclass(frozen=True, slots=True, kw_only=True)
class GetAlertChannels:
    """vmpool extension: return the leader's alert channels by name, without their addresses.

    Each has a `kind` (mail or webhook) and a `source`: `pool` for the pool's settings, or `file` for
    the master's channels.toml. `problem` is empty unless the settings are incomplete.
    """
