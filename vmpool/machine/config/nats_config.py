"""Generates the configuration of a pool's nats-servers, including their accounts.

Accounts isolate hosts and event consumers from the event log and from each other (I24). This module
is the only place that defines who may reach which subject. The example deploy/nats/nats.conf is
generated from it.

NATS permissions would not be sufficient. A server checks the subject on which a client publishes,
but neither the reply subject nor the delivery subject of a consumer that the client creates.
Between accounts, only the subjects that one side exports and the other imports are passed on.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Final

from shared.messaging.nkeys import is_public_key
from shared.messaging.topics import Topics

CLIENT_PORT: Final = 4222
CLUSTER_PORT: Final = 6222
ARBITER_PORT: Final = 6223
MASTER: Final = "master"
SERVER: Final = "server"
ARBITER_SUFFIX: Final = "-arbiter"
# The limits of one consumer: its connections to all servers, and the subscriptions of each.
CONSUMER_CONNECTIONS_MAX: Final = 8
CONSUMER_SUBSCRIPTIONS_MAX: Final = 16
# This fits {"seq": 9999999999}, but no request for more than 9 messages. With a longer request, a
# consumer could make the server load the whole stream, and queue it without any limit.
CONSUMER_REQUEST_BYTES_MAX: Final = 19

_HEAD: Final = """\
server_name: {name}
listen: "{listen}"
{advertised}max_payload: 8MB
{tls}
jetstream {{
  store_dir: "{store}"
  # Required. With the default, a power cut loses the acknowledged messages of the last minutes.
  sync_interval: always
{limits}}}
"""
_ADVERTISED_PATTERN: Final = re.compile(r'client_advertise: "(.*)"')
_ROUTE_PATTERN: Final = re.compile(r'"nats://[^@"]*@([^":]*):')
# Without this, clients receive all addresses of the machine, including those on guest networks.
_ADVERTISED: Final = """\
client_advertise: "{address}:{client_port}"
"""
_LIMITS: Final = """\
  # The default depends on the free space at startup, so a full disk would limit the log for good.
  max_file_store: 1024TB
"""
# NATS places streams on the servers with the most free space, so these limits keep them off the
# arbiter.
_ARBITER_LIMITS: Final = """\
  max_file_store: 1MB
  max_memory_store: 1MB
"""
_CLUSTER: Final = """
cluster {{
  name: {pool}
  listen: "{listen}:{port}"
  # Close a route after 8 to 10 s without a response; a new one is tried every 1 to 2 s. With the default of 60 to 90 s, an
  # outage lasts until TCP retransmits, which is up to twice as long. Shorter times close routes during mere packet loss.
  ping_interval: "2s"
  ping_max: 4
  # A connection that is accepted here has access to all accounts.
  authorization {{ user: {server}, password: {password} }}
{tls}{no_advertise}  routes: [{routes}]
}}
"""
_NO_ADVERTISE: Final = """\
  no_advertise: true
"""
_TLS: Final = """\
tls {{ cert_file: "{certificate}", key_file: "{key}", ca_file: "{authority}"{pinned} }}
"""
_MASTERS: Final = """
accounts {{
  # The masters and all streams. Only masters may create JetStream consumers, which can deliver
  # to any subject, including the subject of the event log.
  masters {{
    jetstream: enabled
    users: [{users}]
    exports: [
      {{ service: "{lease}" }}
      {{ service: "{reports}" }}
      {{ stream: "{event}" }}
      {{ service: "$JS.API.DIRECT.GET.{events}" }}
      {{ service: "$JS.API.DIRECT.GET.{events}.>" }}
    ]
    imports: [
{host_imports}    ]
  }}
  # One account for each host, by UUID. A host requests its lease, sends reports, and responds to
  # its commands and to console requests for its guests.
"""
_HOST_IMPORTS: Final = """\
      {{ service: {{ account: {user}, subject: "{commands}" }} }}
      {{ service: {{ account: {user}, subject: "{console}" }} }}
"""
_HOST: Final = """\
  {user} {{
    users: [{login}]
    exports: [
      {{ service: "{commands}", accounts: [masters] }}
      {{ service: "{console}", accounts: [masters] }}
    ]
    imports: [
      {{ service: {{ account: masters, subject: "{lease}" }} }}
      {{ service: {{ account: masters, subject: "{reports}" }} }}
    ]
  }}
"""
_CONSUMER: Final = """\
  # An event consumer, which can only read the published events, live and from their stream.
  {user} {{
    users: [{{ user: {user}, password: {password}, permissions: {{ publish: [{requests}] }} }}]
    limits: {{ max_connections: {connections}, max_subscriptions: {subscriptions}, max_payload: {payload} }}
    imports: [
      {{ stream: {{ account: masters, subject: "{event}" }} }}
      {{ service: {{ account: masters, subject: "$JS.API.DIRECT.GET.{events}" }} }}
      {{ service: {{ account: masters, subject: "$JS.API.DIRECT.GET.{events}.>" }} }}
    ]
  }}
"""
_SYSTEM: Final = """\
  # `vmpool-machine` on masters, which removes former servers from the Raft group.
  $SYS {{ users: [{users}] }}
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class TlsFiles:
    """The paths of a nats-server's certificate, its private key and the CA certificate.

    nats-server reads no revocation list. If there are `route_keys` (SHA-256 of the public key), it
    accepts no other key on a route, in either direction.
    """

    certificate: str
    key: str
    authority: str
    route_keys: Sequence[str] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerSettings:
    """The settings of one nats-server. All servers of a pool use the same ports.

    `address` is the address that is advertised to clients; "" advertises all addresses of the
    machine. `store` is the directory of the log store.
    """

    name: str
    address: str = ""
    is_arbiter: bool = False
    listen: str = "0.0.0.0"  # noqa: S104 - clients and other servers must be able to connect
    client_port: int = CLIENT_PORT
    cluster_port: int = CLUSTER_PORT
    store: str = "/var/lib/vmpool/nats"


def nats_config(
    pool: str,
    settings: ServerSettings,
    servers: Sequence[str],
    hosts: Mapping[str, str],
    logins: Mapping[str, Sequence[str]],
    *,
    consumers: Sequence[str] = (),
    arbiter: str = "",
    tls: TlsFiles | None = None,
) -> str:
    """Return the configuration text of one nats-server of a pool.

    Args:
        pool: the pool's name.
        settings: the settings of this server.
        servers: the host names or addresses of all servers.
        hosts: the UUIDs of the pool's hosts, by NATS user.
        logins: the credentials of each user: public keys, passwords, or "$NAME" for a password from
            the environment. The users are "master", each host and consumer, and "server", whose
            single password authenticates the routes between the servers.
        consumers: the NATS users of the event consumers, each of which has one password.
        arbiter: the address of an additional server that only votes, or "". A cluster must elect a
            leader, which a single server cannot do (nats-server 2.15), and a server that starts
            outside a cluster can never join one with its streams.
        tls: the server's TLS files; None disables TLS.
    """
    encryption = _TLS.format(**asdict(tls), pinned="") if tls else ""
    advertised = _ADVERTISED.format(address=settings.address, client_port=settings.client_port)
    text = _HEAD.format(
        name=f"{settings.name}{ARBITER_SUFFIX}" if settings.is_arbiter else settings.name,
        listen=f"127.0.0.1:{CLIENT_PORT + 1}"
        if settings.is_arbiter
        else f"{settings.listen}:{settings.client_port}",
        advertised=advertised if settings.address and not settings.is_arbiter else "",
        store=f"{settings.store}-arbiter" if settings.is_arbiter else settings.store,
        limits=_ARBITER_LIMITS if settings.is_arbiter else _LIMITS,
        tls=encryption,
    )
    if len(servers) > 1 or arbiter:
        password = logins[SERVER][0]
        routes = [f"{server}:{settings.cluster_port}" for server in servers]
        if arbiter:
            routes.append(f"{arbiter}:{ARBITER_PORT}")
        text += _CLUSTER.format(
            pool=pool,
            listen=settings.listen,
            port=ARBITER_PORT if settings.is_arbiter else settings.cluster_port,
            server=SERVER,
            password=password,
            routes=", ".join(f'"nats://{SERVER}:{password}@{route}"' for route in routes),
            no_advertise=_NO_ADVERTISE if settings.is_arbiter else "",
            tls=f"  {_route_tls(tls)}" if tls else "",
        )
    return text + accounts_block(Topics(pool), hosts, logins, consumers)


def _route_tls(tls: TlsFiles) -> str:
    keys = ", ".join(f'"{key}"' for key in tls.route_keys)
    return _TLS.format(**asdict(tls), pinned=f", pinned_certs: [{keys}]" if keys else "")


def needs_nats_restart(before: str, after: str, abandoned: Iterable[str]) -> bool:
    """Return whether an address change between two nats.conf texts requires a restart.

    A restart is required if the server's own advertised address has changed, or if `before` has a
    route to one of the `abandoned` addresses. While it has routes to old addresses, nats-server
    2.15 treats the new routes as duplicates.
    """
    advertised = [_ADVERTISED_PATTERN.findall(text) for text in (before, after)]
    return advertised[0] != advertised[1] or not {*abandoned}.isdisjoint(
        _ROUTE_PATTERN.findall(before)
    )


def accounts_block(
    topics: Topics,
    hosts: Mapping[str, str],
    logins: Mapping[str, Sequence[str]],
    consumers: Sequence[str],
) -> str:
    """Return the `accounts` block of nats.conf, with all users, exports and imports.

    `hosts` maps each host's NATS user to the host's UUID. `logins` maps each NATS user to its
    public keys or passwords. `consumers` are the users of the event consumers.
    """
    streams = {"events": topics.event_stream, "event": topics.all_events}
    text = _MASTERS.format(
        users=_users(MASTER, logins),
        lease=topics.all_leases,
        reports=topics.all_reports,
        host_imports="".join(
            _HOST_IMPORTS.format(
                user=user, commands=topics.commands(uuid), console=topics.requests(uuid)
            )
            for user, uuid in hosts.items()
        ),
        **streams,
    )
    for user, uuid in hosts.items():
        text += _HOST.format(
            user=user,
            login=_users(user, logins),
            console=topics.requests(uuid),
            lease=topics.lease(uuid),
            commands=topics.commands(uuid),
            reports=topics.reports(uuid),
        )
    direct_get = f"$JS.API.DIRECT.GET.{topics.event_stream}"
    for user in consumers:
        text += _CONSUMER.format(
            user=user,
            password=logins[user][0],
            requests=f'"{direct_get}", "{direct_get}.>"',
            connections=CONSUMER_CONNECTIONS_MAX,
            subscriptions=CONSUMER_SUBSCRIPTIONS_MAX,
            payload=CONSUMER_REQUEST_BYTES_MAX,
            **streams,
        )
    if SERVER in logins:
        text += _SYSTEM.format(users=_users(SERVER, logins))
    return f"{text}}}\n"


def _users(user: str, logins: Mapping[str, Sequence[str]]) -> str:
    """Return the nats.conf entries for the credentials of one user."""
    return ", ".join(
        f"{{ nkey: {login} }}" if is_public_key(login) else f"{{ user: {user}, password: {login} }}"
        for login in logins[user]
    )
