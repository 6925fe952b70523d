"""The pool's LDAP or Active Directory settings. The bind password is not among them."""

from enum import StrEnum

from msgspec import Struct


class DirectoryType(StrEnum):
    """The `auth_type` of `pool.enable_external_auth`."""

    LDAP = "LDAP"
    AD = "AD"


class DirectoryConfig(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The settings for connecting to an LDAP directory, and for finding its users and groups.

    A user's entry is `user_dn` if that is set, else the only match of `user_filter` below
    `user_base`. In both, {} stands for the login name; in `group_filter`, for the user's DN,
    or after `memberUid=` and `gidNumber=` for the user's uid and gidNumber.
    `bind_password_id` identifies the password of `bind_dn` in the masters' secret store.
    """

    auth_type: DirectoryType = DirectoryType.LDAP
    service_name: str = ""
    urls: tuple[str, ...]
    ca_certificate: str = ""
    bind_dn: str = ""
    bind_password_id: str = ""
    user_dn: str = ""
    user_base: str = ""
    user_filter: str = ""
    group_base: str
    group_filter: str = "(member={})"
    group_attribute: str = "cn"
