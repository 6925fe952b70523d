"""The record of a security group. VIFs and networks refer to it by its name, which never changes.

A name also has a meaning in a backup, an export and another pool, which a reference has not.
"""

from typing import Annotated

from msgspec import Struct

from pool_master.core.schema.datamodel import constructor, runtime, rw
from shared.network.security_rules import ALLOW_OUTGOING
from shared.xenapi.refs import SecurityGroupRef


class SecurityGroupConfig(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The user's settings of a security group."""

    name_label: Annotated[str, constructor("the unique name, by which VIFs refer to the group")]
    name_description: Annotated[str, rw("a notes field")] = ""
    rules: Annotated[tuple[str, ...], constructor("the traffic that the group allows")] = (
        ALLOW_OUTGOING,
    )


class SecurityGroup(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """A named set of allow rules."""

    ref: SecurityGroupRef
    config: SecurityGroupConfig
    uuid: Annotated[str, runtime("unique identifier/object reference")]
