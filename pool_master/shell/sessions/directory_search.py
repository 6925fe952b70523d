"""Finds a person's entry, names and groups in Active Directory, FreeIPA or another LDAP directory.

The pool never identifies a person by the name that was typed. It takes the names from the entry,
and keeps only those that lead back to that entry.
"""

import re
import unicodedata
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Final, Protocol

from pool_master.core.api.accounts.external_auth import AD_GROUP_FILTER, LDAP_GROUP_FILTER
from pool_master.core.state.directory import DirectoryConfig, DirectoryType
from pool_master.shell.sessions.external_users import ExternalUser, normalize_ldap_name

GROUPS_MAX: Final = 1_000
NAMES_MAX: Final = 10
NESTING_MAX: Final = 20
VALUES_PER_SEARCH_MAX: Final = 100
# The attributes that survive a rename: in Active Directory, FreeIPA, OpenLDAP and 389.
_ID_ATTRIBUTES: Final = ("objectGUID", "ipaUniqueID", "entryUUID", "nsUniqueId")
_AD_ATTRIBUTES: Final = ("sAMAccountName", "userPrincipalName", "tokenGroups")
# A placeholder of a filter, and the attribute that is compared with it, if there is one.
_PLACEHOLDER: Final = re.compile(r"(?:(?<=\()([\w-]+)=)?\{\}")
_IPA_USER: Final = re.compile(r"uid=[^,]+,cn=users,(cn=accounts,.+)", re.IGNORECASE)
# FreeIPA shows each user again for old clients, and keeps staged and deleted users.
_IPA_COPY: Final = re.compile(r",cn=(users,cn=compat|accounts,cn=provisioning),", re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class Entry:
    """A search result. The keys of `attributes` are in lower case."""

    dn: str
    attributes: Mapping[str, Sequence[bytes]]

    def values(self, name: str) -> Sequence[bytes]:
        """Return the values of an attribute, which may be absent."""
        return self.attributes.get(name.lower(), ())

    def texts(self, name: str) -> list[str]:
        """Return the values of an attribute as text."""
        return [x.decode() for x in self.values(name)]


class Reader(Protocol):
    """The read operations of a connection."""

    def search(self, base: str, query: str, *attributes: str, limit: int) -> list[Entry]:
        """Return up to `limit` entries below `base` that match a filter."""
        ...

    def read(self, dn: str, *attributes: str) -> Entry:
        """Return one entry, without the attributes that cannot be read."""
        ...


class DirectorySearch:
    """The searches of one login. They block, and raise the errors of `reader`."""

    def __init__(self, config: DirectoryConfig, reader: Reader) -> None:
        self._config, self._reader = config, reader
        self._is_ad = config.auth_type is DirectoryType.AD
        self._found: dict[str, str | None] = {}
        named_by = f"({config.user_dn})" if config.user_dn else config.user_filter
        self._name_attributes = [x for x in _PLACEHOLDER.findall(named_by) if x]

    def find_user(self, name: str) -> str | None:
        """Return the DN of the only user with a login name, or None.

        A DN from the template `user_dn` may not exist.
        """
        if name not in self._found:
            matches = (self._matches(x) for x in self._spellings(name))
            found = next(filter(None, matches), [])
            self._found[name] = found[0] if len(found) == 1 and found[0] else None
        return self._found[name]

    def _matches(self, name: str) -> list[str]:
        from ldap3.utils.dn import escape_rdn  # noqa: PLC0415 - slow to import

        config = self._config
        if config.user_dn:
            return [config.user_dn.replace("{}", escape_rdn(name))]
        query = config.user_filter.replace("{}", escape(name))
        found = [x.dn for x in self._reader.search(config.user_base, query, limit=4)]
        return [x for x in found if not _IPA_COPY.search(x)] or found

    def _spellings(self, name: str) -> Iterator[str]:
        """Yield the values to try in the user filter, in the order of [MS-ADTS] 5.1.1.1.1."""
        domain, account = split_domain(name) if self._is_ad else ("", name)
        if not (domain and self._config.user_dn):
            yield name
        if not domain:
            return
        if "\\" not in name:
            # One user's principal name can be another user's account name with the domain.
            query = f"(userPrincipalName={escape(name)})"
            if found := self._reader.search(self._domain_dn, query, "sAMAccountName", limit=2):
                yield from found[0].texts("sAMAccountName") if len(found) == 1 else ()
                return
        own = self._config.service_name.lower()
        if domain.lower() in (own, own.partition(".")[0]) or domain.lower() in self._domain_names:
            yield account
        elif self._config.user_dn:
            yield name

    @cached_property
    def _root(self) -> Entry:
        return self._reader.read("", "defaultNamingContext", "configurationNamingContext")

    @property
    def _domain_dn(self) -> str:
        return next(iter(self._root.texts("defaultNamingContext")), self._config.user_base)

    @cached_property
    def _domain_names(self) -> list[str]:
        """The NetBIOS name of the domain, and the additional suffixes of principal names."""
        for base in self._root.texts("configurationNamingContext"):
            forest = self._reader.read(f"CN=Partitions,{base}", "objectClass", "uPNSuffixes")
            if forest.attributes:  # The account may read it.
                query = f"(nCName={escape(self._domain_dn)})"
                own = self._reader.search(forest.dn, query, "nETBIOSName", limit=1)
                names = [x for entry in own for x in entry.texts("nETBIOSName")]
                return [x.lower() for x in (*names, *forest.texts("uPNSuffixes"))]
        return []

    def read_user(self, dn: str) -> Entry:
        """Return the attributes that `describe` needs, as far as the connection may read them."""
        more = _AD_ATTRIBUTES if self._is_ad else ("uid", "gidNumber")
        return self._reader.read(dn, *{*self._name_attributes, *_ID_ATTRIBUTES, *more})

    def describe(self, entry: Entry, typed: str) -> ExternalUser | None:
        """Return the person with this entry, or None if the pool cannot tell them from another."""
        names = [x for x in self._names_in(entry) if self._is_own(x, entry.dn)] or [
            x for x in (typed,) if self._is_own(x, entry.dn)
        ]
        if not names:
            return None
        ids = (x for name in _ID_ATTRIBUTES for x in entry.values(name))
        return ExternalUser(
            name=unicodedata.normalize("NFKC", names[0]),
            aliases=tuple(names[1:]),
            groups=tuple(dict.fromkeys(self._groups(entry, names))),
            id=next(ids, b"").hex(),
            source=normalize_ldap_name(self._config.user_base or self._config.group_base),
        )

    def _names_in(self, entry: Entry) -> list[str]:
        names = [
            name
            for attribute in self._name_attributes
            # Of several values, the one in the DN comes first.
            for name in sorted(entry.texts(attribute), key=lambda x: (f"={x}," not in entry.dn, x))
        ]
        for account in entry.texts("sAMAccountName") if self._is_ad else ():
            names += [account, *entry.texts("userPrincipalName")]
            names += [f"{account}@{self._config.service_name}"]
            names += [f"{x}\\{account}" for x in self._domain_names[:1]]
        return [x for x in dict.fromkeys(names) if x.strip() and x.isprintable()][:NAMES_MAX]

    def _is_own(self, name: str, dn: str) -> bool:
        """Return whether a name leads to this entry, and the pool's form of it to no other."""
        found, folded = self.find_user(name), normalize_ldap_name(name)
        if found is None or normalize_ldap_name(found) != normalize_ldap_name(dn):
            return False
        is_plain = folded == name.lower() or bool(self._config.user_dn)
        return is_plain or self.find_user(folded) in {None, found}

    def _groups(self, entry: Entry, names: list[str]) -> list[str]:
        config = self._config
        if config.group_filter == AD_GROUP_FILTER and entry.values("tokenGroups"):
            # With that filter, a controller follows the members of every group in the domain.
            found = self._groups_with("objectSid", entry.values("tokenGroups"))
        elif (ipa := _IPA_USER.fullmatch(entry.dn)) and config.group_filter == LDAP_GROUP_FILTER:
            found = self._nested_groups(entry.dn, f",cn=groups,{ipa[1]}".lower())
        else:
            is_verified = "uid" in map(str.lower, self._name_attributes)
            uids = [x for x in entry.texts("uid") if x in names or not is_verified]
            values = {"memberuid": uids or names[:1], "gidnumber": entry.texts("gidNumber")}
            query = fill_filter(config.group_filter, lambda x: values.get(x.lower(), [entry.dn]))
            found = self._search_groups(query)
        return [name for group in found for name in group.texts(config.group_attribute)]

    def _nested_groups(self, dn: str, container: str) -> list[Entry]:
        """Return a FreeIPA user's groups. Its roles and privileges have members too."""
        found, members = dict[str, Entry](), [dn]
        for _ in range(NESTING_MAX):
            parents = self._groups_with("member", members)
            new = {x.dn: x for x in parents if x.dn.lower().endswith(container)}
            members = [x for x in new if x not in found]
            found |= new
        return [*found.values()]

    def _groups_with(self, attribute: str, values: Sequence[str | bytes]) -> list[Entry]:
        terms = [f"({attribute}={escape(x)})" for x in values]
        return [
            group
            for at in range(0, len(terms), VALUES_PER_SEARCH_MAX)
            for group in self._search_groups(
                f"(|{''.join(terms[at : at + VALUES_PER_SEARCH_MAX])})"
            )
        ]

    def _search_groups(self, query: str) -> list[Entry]:
        config = self._config
        return self._reader.search(
            config.group_base, query, config.group_attribute, limit=GROUPS_MAX
        )


def split_domain(name: str) -> tuple[str, str]:
    r"""Return the domain and the rest of DOMAIN\anna or anna@domain; else "" and the name."""
    prefix, _, rest = name.partition("\\")
    user, _, suffix = name.rpartition("@")
    return (prefix, rest) if prefix and rest else (suffix, user) if user and suffix else ("", name)


def fill_filter(template: str, values_for: Callable[[str], Sequence[str]]) -> str:
    """Replace each {} of a filter by the first value for its attribute, or by one that is unused."""

    def fill(match: re.Match[str]) -> str:
        value, *_ = values_for(match[1] or "") or ["-1"]
        return match[0].replace("{}", escape(value))

    return _PLACEHOLDER.sub(fill, template)


def escape(value: str | bytes) -> str:
    """Escape every byte of a filter's value: ldap3 also finds operators such as >= inside one."""
    return "".join(f"\\{x:02x}" for x in (value.encode() if isinstance(value, str) else value))
