"""The entry point of `vmpool-master`: constructs the master's components and runs them.

Exit codes:

- 0: stopped by a signal, or `--prepare-update` has succeeded.
- 1: internal error; a traceback is printed.
- 2: invalid configuration.
- 3: the event log is damaged, has lost records or has an unsupported format.
- 4: NATS or the log replica is unavailable.
- 5: the certificates of the nats-servers are not trusted.
"""

import argparse
import asyncio
import contextlib
import gc
import importlib.util
import json
import os
import signal
import ssl
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from functools import cache, partial
from pathlib import Path
from typing import Final

import structlog
from starlette.applications import Starlette

from pool_master.config import MasterConfig, load_config
from pool_master.core.log.hash_chain import LOG_FORMAT
from pool_master.core.state.directory import DirectoryConfig
from pool_master.core.state.pool_record import host_part_of
from pool_master.shell.api.dispatch import Api
from pool_master.shell.api.leader import LeaderTracker
from pool_master.shell.api.shell_calls import ShellCalls
from pool_master.shell.api.unknown_paths import UnknownPathRoute
from pool_master.shell.audit.index import INDEX_FILE
from pool_master.shell.audit.queries import AuditLog
from pool_master.shell.console.access import ConsoleAccess
from pool_master.shell.console.http import ConsoleApp
from pool_master.shell.election.leadership import LeaderKey, Leadership, own_process_id
from pool_master.shell.election.registry import MasterEntry, MasterRegistry
from pool_master.shell.election.witnesses import Witnesses
from pool_master.shell.hosts.fencing import FINGERPRINT_KEY, Fencing, read_devices
from pool_master.shell.hosts.queries import HostQueries
from pool_master.shell.http.addresses import is_leader_at, netloc_of
from pool_master.shell.http.forwarding import Forwarder
from pool_master.shell.http.join_tokens import JoinTokens
from pool_master.shell.leader.alert_settings import AlertSettings
from pool_master.shell.leader.certificate import announce_certificate
from pool_master.shell.leader.channels import read_channels
from pool_master.shell.leader.credentials import BACKUPS, SITES, CredentialStore, PoolSecrets
from pool_master.shell.leader.log_check import LogCheck
from pool_master.shell.leader.master import Master, MasterParts
from pool_master.shell.leader.missing_secrets import StoredSecrets
from pool_master.shell.leader.password_files import PasswordFileAlerts
from pool_master.shell.leader.pool_backups import PoolBackupAlert
from pool_master.shell.leader.savepoints import NICE, prepare_update, savepoint_runner
from pool_master.shell.log.follower import HistoryBroken, assert_readable_format
from pool_master.shell.log.integrity.checkpoint_loop import (
    CheckpointDestinations,
    CheckpointLoop,
    signing_key,
)
from pool_master.shell.log.replica import LogReplica, LogReplicaError
from pool_master.shell.log.restore_guard import restore_marker_key, wait_for_complete_log
from pool_master.shell.log.stream import JetStreamLog
from pool_master.shell.metrics.http import metrics_routes
from pool_master.shell.metrics.logs import log_routes
from pool_master.shell.metrics.prometheus import LatestMetrics
from pool_master.shell.process.tls import ApiTls, configured_certificates
from pool_master.shell.server.app import make_app
from pool_master.shell.server.authority import authority_route, only_certificates
from pool_master.shell.server.oidc_login import oidc_login_routes
from pool_master.shell.server.protocol import HttpLimits
from pool_master.shell.server.server import HttpServer, TcpListener, UnixListener, serve_http
from pool_master.shell.sessions.accounts import LoginSecrets, users_of
from pool_master.shell.sessions.credentials import CONSUMER_SECRET_FILE
from pool_master.shell.sessions.directory import LdapDirectory
from pool_master.shell.sessions.oidc import OidcProvider
from pool_master.shell.sessions.pool_proxy import PoolProxy
from pool_master.shell.sessions.sessions import Sessions
from pool_master.shell.sessions.storage_passwords import StoragePasswords
from pool_master.shell.transfers.access import TransferAccess
from pool_master.shell.transfers.backup_files import backup_file_routes
from pool_master.shell.transfers.cloud_init import cloud_init_routes
from pool_master.shell.transfers.files import file_routes
from pool_master.shell.transfers.http import transfer_routes
from pool_master.shell.transfers.images import install_handlers
from pool_master.shell.transfers.incoming import IncomingVms
from pool_master.shell.transfers.pool_dump import dump_routes
from pool_master.shell.transfers.seed_addresses import SeedReading
from pool_master.shell.transfers.updates import PACKAGES, update_routes
from pool_master.shell.transfers.vms import send_tar, vm_routes
from shared.messaging.bus import BusUnavailable
from shared.messaging.login import nats_credentials
from shared.messaging.nats_bus import NatsBus, NatsKeyValue, UntrustedServers, connect
from shared.messaging.rate_limit import PoolHosts
from shared.messaging.topics import Topics
from shared.process import event_loop
from shared.process.background import in_background
from shared.process.config import ConfigError
from shared.process.extras import install_command
from shared.process.files import write_atomically
from shared.process.hang import exit_on_hang
from shared.process.logs import log_as_json
from shared.process.periodic_jobs import PeriodicJobs
from shared.process.priority import reset_priority_on_fork
from shared.process.text_files import read_text_file
from shared.protocol.certificate import HostCa
from shared.protocol.machine_login import MACHINE_DIGEST_FILE
from shared.protocol.password_file import PasswordFile, read_password_file
from shared.tls.certificates import CertificateFiles, ensure_certificate
from shared.tls.client_proofs import ClientProofs
from shared.tls.contexts import CRL_NAME, TlsSettings
from shared.tls.key_pairs import read_chain_as_pem
from shared.tls.trust import request_pool_certificate
from shared.xenapi.product import PRODUCT

EXIT_CONFIG: Final = 2
EXIT_BROKEN_HISTORY: Final = 3
EXIT_UNAVAILABLE: Final = 4
EXIT_UNTRUSTED: Final = 5
STREAM_SETUP_TIMEOUT_S: Final = 30.0
# Pool records are long-lived and have no reference cycles. These thresholds make the garbage
# collector scan old objects rarely, and new objects in small batches.
GC_THRESHOLDS: Final = (10_000, 10, 1_000)

log = structlog.get_logger("master")


def main() -> None:
    """Run a master until SIGTERM or SIGINT."""
    parser = argparse.ArgumentParser(
        prog="vmpool-master", description="Run a master of a vmpool pool."
    )
    parser.add_argument(
        "--config",
        type=Path,
        help="configuration file in TOML; see docs/reference/configuration.md",
    )
    parser.add_argument(
        "--prepare-update",
        action="store_true",
        help="write a savepoint for this version if necessary, and exit; run this as the master's "
        "user while the previous version is still running",
    )
    arguments = parser.parse_args()
    reset_priority_on_fork()
    log_as_json()
    try:
        config = load_config(arguments.config)
        sys.exit(_prepare_update(config) if arguments.prepare_update else _run(config))
    except ConfigError as error:
        print(f"vmpool-master: {error}", file=sys.stderr)  # noqa: T201 - the service has not started
        sys.exit(EXIT_CONFIG)


def _prepare_update(config: MasterConfig) -> int:
    os.nice(NICE)
    try:
        event_loop.run(prepare_update(_replica_path(config)))
    except (HistoryBroken, OSError) as error:
        log.critical("master.update_not_prepared", why=str(error))
        return EXIT_BROKEN_HISTORY if isinstance(error, HistoryBroken) else EXIT_UNAVAILABLE
    return 0


def _run(config: MasterConfig) -> int:
    gc.set_threshold(*GC_THRESHOLDS)
    return event_loop.run(run_master(config))


async def run_master(config: MasterConfig) -> int:
    """Run a master until it is stopped, and return its exit code.

    A damaged event log or an unavailable dependency is logged, and results in the exit code that
    the module docstring lists.

    Raises:
        ConfigError: a setting, or a file that it names, is invalid.
    """
    TlsSettings(certificate=config.tls_certificate, authority=config.tls_ca_file).warn_if_outdated()
    try:
        async with _connect_bus(config) as bus:
            await _serve(config, bus)
            return 0
    except HistoryBroken as error:
        log.critical("master.history_broken", why=str(error))
        return EXIT_BROKEN_HISTORY
    except (BusUnavailable, LogReplicaError) as error:
        log.critical("master.dependency_unavailable", why=str(error))
        return EXIT_UNTRUSTED if isinstance(error, UntrustedServers) else EXIT_UNAVAILABLE


def _client_tls_context(config: MasterConfig) -> ssl.SSLContext | None:
    """Return the TLS context for connections to the pool's servers; None without a CA file."""
    context = TlsSettings(authority=config.tls_ca_file).client_context()
    return request_pool_certificate(context) if context else None


@contextlib.asynccontextmanager
async def _connect_bus(config: MasterConfig) -> AsyncIterator[NatsBus]:
    """Connect to the pool's NATS servers for the duration of the block."""
    credentials = nats_credentials(config)
    bus = await connect(config.nats_urls, name=config.name, credentials=credentials)
    try:
        yield bus
    finally:
        await bus.close()


async def _open_event_log(
    config: MasterConfig, bus: NatsBus, topics: Topics
) -> tuple[JetStreamLog, Callable[[], Awaitable[bool]]]:
    """Create any missing streams, and wait while the event log is lost or being restored.

    Call this before opening the log replica, because the log may have to be restored from it.

    Returns:
        The event log, and a function that repeats the wait and returns True if none was necessary.

    Raises:
        HistoryBroken: this version cannot read the log's format.
    """
    await bus.ensure_streams(topics, config.nats_replicas, timeout_s=STREAM_SETUP_TIMEOUT_S)
    event_log, key = JetStreamLog(bus, topics), restore_marker_key(bus, topics)
    wait_for_log = partial(wait_for_complete_log, event_log, key, is_expected=config.has_history)
    await wait_for_log()
    await assert_readable_format(event_log)
    return event_log, wait_for_log


async def _serve(config: MasterConfig, bus: NatsBus) -> None:
    """Construct the master and its HTTP server, and run them until the master stops."""
    event_log, wait_for_log = await _open_event_log(config, bus, topics := Topics(config.pool))
    tls, host_queries = _api_tls(config), HostQueries(bus, topics)
    replica, limits = await _open_replica(config), HttpLimits(body_bytes_max=config.body_bytes_max)
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(replica.close)
        signer = _checkpoint_loop(config, replica, bus, (secrets := _secrets(bus, topics)).proxy)
        audit = AuditLog(replica, signer.tree, Path(config.data_dir) / INDEX_FILE)
        api, calls = _api(config, bus, audit, host_queries, proxy=secrets.proxy)
        stored = _stored_secrets(config, bus, secrets, api)
        hosts = bus.hosts = PoolHosts(partial(_known_host_uuids, api.leader))
        incoming = _create_incoming_vms(config, _api_certificate(config), api, calls, host_queries)
        transfers = _transfer_access(config, api, bus, topics)
        app = build_application(config, transfers, host_queries, audit=audit, incoming=incoming)
        async with _serve_http(config, app, tls, limits, transfers) as http:
            url, address = api_addresses(config, http.port)
            api.leader.is_leading = partial(is_leader_at, port=http.port, uses_tls=config.uses_tls)
            leadership, registry = _election_components(config, bus, topics, address)
            parts = MasterParts(
                name=config.name,
                address=address,
                url=public_url(config, http.port),
                certificate=lambda: tls.certificate_info() if tls else None,
                pool_name=config.pool,
                bus=bus,
                topics=topics,
                event_log=event_log,
                replica=replica,
                audit=audit,
                leadership=leadership,
                master_registry=registry,
                lease_times=config.lease_times,
                api=api,
                wall_clock_us=lambda: time.time_ns() // 1_000,
                metrics=api.metrics,
                fencing=_fencing(config, bus, topics),
                alerts=stored.channels,
                secrets=stored.secrets,
                savepoints=_savepoint_runner(config),
                on_leading=partial(_on_leading, config, url),
                has_own_process=True,
                # After a hang of this length, another master has taken over.
                leader_tasks=(partial(exit_on_hang, config.authority_s),),
                host_ca=partial(_host_ca, config),
                flooding=hosts.flooding,
                leader_jobs=(*calls.jobs, incoming.abandon_stalled, *_alerts(stored, registry)),
                worker_heartbeats=calls.worker_heartbeats,
                wait_for_complete_log=wait_for_log,
            )
            await _run_with_tasks(parts, *_background_tasks(config, signer, parts, tls))


def _transfer_access(
    config: MasterConfig, api: Api, bus: NatsBus, topics: Topics
) -> TransferAccess:
    """Return the services for transfers, and give the API its VM.install, which needs them."""
    access = TransferAccess(api, bus, topics, host_tls=_client_tls_context(config))
    api.installers = install_handlers(access, config.image_catalog_file)
    api.with_seeds = SeedReading(access)
    return access


def _join_tokens(config: MasterConfig) -> JoinTokens:
    return JoinTokens(seed_file=config.nats_nkey_seed_file, tls_context=_client_tls_context(config))


def _api(
    config: MasterConfig, bus: NatsBus, audit: AuditLog, hosts: HostQueries, *, proxy: PoolProxy
) -> tuple[Api, ShellCalls]:
    """Return the API, and the handlers of its shell methods."""
    sessions = _sessions(config, bus, Topics(config.pool), proxy)
    calls = ShellCalls(sessions, audit, hosts, _join_tokens(config))
    calls.proxy = proxy
    calls.image_catalog_file = config.image_catalog_file
    calls.describe_stream = partial(_describe_stream, config, bus)
    if seed := config.nats_nkey_seed_file:
        calls.consumer_secret_file = Path(seed).with_name(CONSUMER_SECRET_FILE)
    return Api(sessions, calls), calls


def _describe_stream(config: MasterConfig, bus: NatsBus, masters: list[str]) -> dict[str, str]:
    """Return the servers, CA, stream and subject of event consumers. `masters` are addresses."""
    topics, scheme = Topics(config.pool), "tls" if config.tls_ca_file else "nats"
    return {
        "servers": ",".join(f"{_scheme(config)}://{each}" for each in masters),
        "nats_servers": ",".join(f"{scheme}://{each}" for each in bus.server_addresses()),
        "nats_ca": _host_ca(config).certificate,
        "nats_stream": topics.event_stream,
        "nats_subject": topics.all_events,
    }


def _replica_path(config: MasterConfig) -> Path:
    return Path(config.data_dir) / "log.sqlite"


def _savepoint_runner(config: MasterConfig) -> Callable[[], Awaitable[None]]:
    return savepoint_runner(_replica_path(config), retained=config.log_records_retained)


def _known_host_uuids(leader: LeaderTracker) -> list[str]:
    return [host.uuid for host in leader.followed_pool().hosts.values()]


async def _open_replica(config: MasterConfig) -> LogReplica:
    """Open the log replica, which is synced to disk if only one nats-server stores the log."""
    return await LogReplica.open(_replica_path(config), is_synced=config.nats_replicas == 1)


async def _run_with_tasks(
    parts: MasterParts,
    *background_tasks: Callable[[PeriodicJobs], AbstractAsyncContextManager[None]],
) -> None:
    """Run the master until it stops, with all `background_tasks` active during that time.

    Installs SIGTERM and SIGINT handlers that stop the master, and closes `api.leader` at the end.
    """
    master, api = Master(parts), parts.api
    with contextlib.closing(api.leader):  # Answers waiting calls before the server closes.
        async with contextlib.AsyncExitStack() as stack:
            for start_task in background_tasks:
                await stack.enter_async_context(start_task(master.jobs))
            _stop_on_signals(master)
            await master.run()


def _background_tasks(
    config: MasterConfig, checkpoints: CheckpointLoop, parts: MasterParts, tls: ApiTls | None
) -> tuple[Callable[[PeriodicJobs], AbstractAsyncContextManager[None]], ...]:
    """Return the factories of the background tasks that every master runs.

    The tasks sign checkpoints, verify the event log against the checkpoints and the log replica,
    update the audit index, free the cached past state, announce the API's certificate, and write the
    state of the periodic jobs to a file.
    """
    log_check = LogCheck(
        parts.event_log,
        parts.replica,
        parts.master_registry,
        parts.metrics,
        checkpoints.stored_checkpoints,
        verification=parts.audit.verification,
    )

    def periodic_jobs(jobs: PeriodicJobs) -> AbstractAsyncContextManager[None]:
        write_job_states = jobs.runner(jobs.write_states, Path(config.data_dir))
        update_index = jobs.runner(parts.audit.feed.maintain)
        expire_past = jobs.runner(parts.audit.past.expire)
        announce = [jobs.runner(announce_certificate, tls, parts.master_registry)] if tls else []
        return in_background(
            *(jobs.runner(log_check.check), log_check.check_on_request),
            *(update_index, expire_past, write_job_states, *announce),
        )

    return partial(checkpoints.run_in_background, period_s=config.checkpoint_s), periodic_jobs


def _checkpoint_loop(
    config: MasterConfig, replica: LogReplica, bus: NatsBus, proxy: PoolProxy
) -> CheckpointLoop:
    directory = Path(config.data_dir)
    if config.checkpoint_authority and importlib.util.find_spec("rfc3161_client") is None:
        raise ConfigError(
            "checkpoint_authority: requires an optional package: "
            f"{install_command('rfc3161-client', 'time-stamps')}"
        )
    return CheckpointLoop(
        config.name,
        signing_key(config.nats_nkey_seed_file, directory),
        replica,
        bus=bus,
        topics=Topics(config.pool),
        destinations=CheckpointDestinations(
            directory=directory,
            file=config.checkpoint_file,
            url=config.checkpoint_url,
            authority=config.checkpoint_authority,
            proxy=proxy.current,
        ),
    )


def build_application(
    config: MasterConfig,
    transfers: TransferAccess,
    host_queries: HostQueries,
    *,
    audit: AuditLog,
    incoming: IncomingVms,
) -> Starlette:
    """Return the ASGI application with all HTTP routes of the master."""
    api, host_tls = transfers.api, transfers.host_tls
    provider = api.sessions.accounts.provider
    return make_app(
        api,
        HttpLimits(body_bytes_max=config.body_bytes_max),
        registry=api.metrics.registry,
        extra_metrics=LatestMetrics(api, host_queries).render,
        console=ConsoleApp(ConsoleAccess(api, transfers.bus, transfers.topics)),
        extra_routes=[
            *transfer_routes(transfers, send_tar),
            *vm_routes(transfers),
            *file_routes(transfers),
            *cloud_init_routes(transfers),
            *update_routes(transfers, Path(config.data_dir) / PACKAGES, Path(config.package_keys)),
            *backup_file_routes(transfers),
            authority_route(partial(_server_certificates, config, _api_certificate(config))),
            *dump_routes(transfers, _replica_path(config), config.pool, config.name),
            *metrics_routes(api, host_queries, host_tls),
            *log_routes(api, host_queries, audit, host_tls),
            *incoming.routes(),
            *(oidc_login_routes(api, provider) if provider else ()),
            UnknownPathRoute(api),
        ],
        static_directory=Path(config.static_dir) if config.static_dir else None,
    )


def _election_components(
    config: MasterConfig, bus: NatsBus, topics: Topics, address: str
) -> tuple[Leadership, MasterRegistry]:
    """Return the leader election client and the master registry for the master at `address`."""

    def key(name: str) -> NatsKeyValue:
        return NatsKeyValue(bus, topics.leader_bucket, name, resends_reads=False)

    entry = MasterEntry(
        name=config.name,
        address=address,
        reads=LOG_FORMAT,
        version=PRODUCT["vmpool"],
        system=PRODUCT["system"],
        password_file_problem=_password_file(config).problem,
    )
    master_registry = MasterRegistry(key("masters"), entry)
    leadership = Leadership(
        key("leader"),
        key("probe"),
        LeaderKey(master=config.name, address=address, process=own_process_id()),
        times=config.lease_times,
        witnesses=Witnesses(bus, topics, config.name, live_masters=master_registry.live_names),
        may_lead=master_registry.may_lead,
    )
    return leadership, master_registry


def _sessions(config: MasterConfig, bus: NatsBus, topics: Topics, proxy: PoolProxy) -> Sessions:
    directory, provider = _ldap_directory(config), _oidc_provider(config, proxy)
    secrets = LoginSecrets(
        totp=_bucket_key(bus, topics, "totp"), directory=_bucket_key(bus, topics, "directory")
    )
    sessions = Sessions(
        users_of(_password_file(config)), directory=directory, provider=provider, secrets=secrets
    )
    if config.nats_nkey_seed_file:
        sessions.machine_digest_file = Path(config.nats_nkey_seed_file).with_name(
            MACHINE_DIGEST_FILE
        )
    return sessions


def _password_file(config: MasterConfig) -> PasswordFile:
    """Read `password_file`; raise ConfigError if it is not set or cannot be read."""
    if not config.password_file:
        raise ConfigError("password_file: required")
    try:
        return read_password_file(config.user, Path(config.password_file))
    except OSError as error:
        raise ConfigError(f"password_file: {error}") from error


def _ldap_directory(config: MasterConfig) -> LdapDirectory | None:
    if not config.ldap_url:
        return None
    urls = tuple(config.ldap_url.split())
    return LdapDirectory(
        DirectoryConfig(urls=urls, user_dn=config.ldap_user, group_base=config.ldap_base)
    )


def _oidc_provider(config: MasterConfig, proxy: PoolProxy) -> OidcProvider | None:
    if not config.oidc_issuer:
        return None
    try:
        file = config.oidc_secret_file
        secret = read_text_file(Path(file)).strip() if file else ""
    except OSError as error:
        raise ConfigError(f"oidc_secret_file: {error}") from error
    return OidcProvider(
        config.oidc_issuer,
        config.oidc_client_id,
        secret=secret,
        user_claim=config.oidc_user_claim,
        groups_claim=config.oidc_groups_claim,
        proxy=proxy.current,
    )


def _fencing(config: MasterConfig, bus: NatsBus, topics: Topics) -> Fencing:
    devices = read_devices(Path(config.fence_file)) if config.fence_file else {}
    return Fencing(
        devices, _bucket_key(bus, topics, FINGERPRINT_KEY), wait_s_max=config.fence_wait_s_max
    )


def _alert_settings(config: MasterConfig, bus: NatsBus, topics: Topics) -> AlertSettings:
    channels = read_channels(Path(config.channels_file)) if config.channels_file else {}
    return AlertSettings(channels, _bucket_key(bus, topics, "alerts"))


def _secrets(bus: NatsBus, topics: Topics) -> PoolSecrets:
    return PoolSecrets(
        backups=CredentialStore(BACKUPS, _bucket_key(bus, topics, "backups")),
        sites=CredentialStore(SITES, _bucket_key(bus, topics, "sites")),
        storage=StoragePasswords(_bucket_key(bus, topics, "chap")),
        proxy=PoolProxy(_bucket_key(bus, topics, "proxy")),
    )


def _stored_secrets(
    config: MasterConfig, bus: NatsBus, secrets: PoolSecrets, api: Api
) -> StoredSecrets:
    return StoredSecrets(
        lambda: api.leader.services.writer if api.leader.services else None,
        secrets,
        _alert_settings(config, bus, Topics(config.pool)),
        api.sessions.accounts,
    )


def _alerts(
    stored: StoredSecrets, registry: MasterRegistry
) -> tuple[Callable[[], Awaitable[float | None]], ...]:
    """Return the leader's jobs that raise alerts about secrets and pool backups."""
    writer = stored.current_writer
    return (
        stored.report,
        PasswordFileAlerts(writer, registry).report,
        PoolBackupAlert(writer).report,
    )


def _bucket_key(bus: NatsBus, topics: Topics, name: str) -> NatsKeyValue:
    """Return the entry `name` in the masters' key-value bucket."""
    return NatsKeyValue(bus, topics.leader_bucket, name)


def _api_tls(config: MasterConfig) -> ApiTls | None:
    files = _api_certificate(config)
    return ApiTls(files, configured_certificates(config)[1]) if files else None


def _api_certificate(config: MasterConfig) -> CertificateFiles | None:
    """Return the files of the API's default certificate, or None without TLS.

    If no certificate is configured, a self-signed one is created on first use.
    """
    if not config.uses_tls:
        return None
    if files := configured_certificates(config)[0]:
        return files
    names = [name for name in (config.address, config.listen_address[0]) if name]
    return ensure_certificate(Path(config.data_dir) / "tls", names)


def _create_incoming_vms(
    config: MasterConfig,
    files: CertificateFiles | None,
    api: Api,
    calls: ShellCalls,
    hosts: HostQueries,
) -> IncomingVms:
    """Return the handler of migrations from other pools.

    This also makes `calls` include the API's certificates in the migration tickets that it issues.
    """
    calls.tickets.authority = partial(_server_certificates, config, files)
    return IncomingVms(api, calls.tickets, hosts, partial(_host_ca, config))


def _server_certificates(config: MasterConfig, files: CertificateFiles | None) -> str:
    """Return the PEM certificates with which other pools verify our masters; "" without TLS.

    These are an administrator's certificate, if any, followed by the API's default one, and by the
    CA's if `tls_ca_file` is set.
    """
    if files is None:
        return ""
    texts = [read_chain_as_pem(files.certificate)]
    if admin := configured_certificates(config)[1]:
        with contextlib.suppress(OSError, ValueError):
            texts.insert(0, read_chain_as_pem(admin.certificate))
    if config.tls_ca_file:
        texts.append(read_text_file(Path(config.tls_ca_file)))
    return only_certificates("".join(texts))


def _host_ca(config: MasterConfig) -> HostCa:
    """Return the CA certificate and revocation list with which another pool verifies our hosts.

    Both are empty if no CA file is configured.
    """
    if not config.tls_ca_file:
        return HostCa()
    ca_file = Path(config.tls_ca_file)
    revoked = ca_file.with_name(CRL_NAME)
    return HostCa(
        certificate=read_text_file(ca_file), revoked=revoked.read_text() if revoked.exists() else ""
    )


@contextlib.asynccontextmanager
async def _serve_http(
    config: MasterConfig,
    app: Starlette,
    tls: ApiTls | None,
    limits: HttpLimits,
    transfers: TransferAccess,
) -> AsyncIterator[HttpServer]:
    """Serve the API for the duration of the block, and reload a renewed certificate.

    Listens on the TCP address, without TLS if `tls` is None, and on `unix_socket` if it is set.
    """
    host, port = config.listen_address
    reload_task = (
        asyncio.create_task(tls.reload_on_change(), name="renewed certificates") if tls else None
    )
    listeners: list[TcpListener | UnixListener] = [
        TcpListener(
            host=host,
            port=port,
            tls=tls.default if tls else None,
            admin_certificate=tls.admin if tls else None,
            forwarder=_forwarder(config, tls, transfers),
        )
    ]
    if config.unix_socket:
        listeners.append(UnixListener(path=Path(config.unix_socket)))
    try:
        async with serve_http(app, listeners, limits) as http:
            yield http
    finally:
        if reload_task is not None:
            reload_task.cancel()


def _forwarder(config: MasterConfig, tls: ApiTls | None, transfers: TransferAccess) -> Forwarder:
    tracker, admin = transfers.api.leader, tls.admin if tls else None
    # The pool's own services use this address, and a job must notice that its master is deposed.
    own_name = host_part_of(config.address).lower()

    async def leader() -> str:
        return tracker.address()

    return Forwarder(
        leader=leader,
        is_leader=lambda: tracker.services is not None,
        tls_context=cache(lambda: transfers.host_tls or ssl.create_default_context()),
        is_public_name=lambda name: admin is not None and name != own_name and admin.has_name(name),
        host_urls=transfers.host_urls,
        proofs=ClientProofs(files=tls.files if tls else None, ca_file=config.tls_ca_file),
    )


def api_addresses(config: MasterConfig, port: int) -> tuple[str, str]:
    """Return the API's URL for local use, and the address that HOST_IS_SLAVE reports.

    `port` is the port on which the API actually listens. The address includes it unless it is the
    default port of the scheme.
    """
    host, address = _connectable_host(config.listen_address[0]), _public_host(config)
    # Without an explicit port, a redirected client would use the port of the master that it came
    # from.
    address = address if _is_default_port(config, port) else netloc_of(address, port)
    return f"{_scheme(config)}://{netloc_of(host, port)}", address


def public_url(config: MasterConfig, port: int) -> str:
    """Return the API's URL for clients, which uses the `address` setting if it is set."""
    explicit_port = None if _is_default_port(config, port) else port
    return f"{_scheme(config)}://{netloc_of(_public_host(config), explicit_port)}"


def _public_host(config: MasterConfig) -> str:
    return config.address or _connectable_host(config.listen_address[0])


def _connectable_host(host: str) -> str:
    """Return `host`, or the loopback address if `host` is a wildcard address."""
    return "127.0.0.1" if host in {"0.0.0.0", "::"} else host  # noqa: S104 - compared, not bound


def _scheme(config: MasterConfig) -> str:
    return "https" if config.uses_tls else "http"


def _is_default_port(config: MasterConfig, port: int) -> bool:
    return port == {"https": 443, "http": 80}[_scheme(config)]


def _stop_on_signals(master: Master) -> None:
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, master.stop)


def _on_leading(config: MasterConfig, url: str) -> None:
    """Prepare the process for leading: call `gc.freeze`, and write the ready file."""
    # Otherwise the first garbage collection would scan the whole pool state, which pauses the
    # master for 100 ms with 100,000 VMs.
    gc.freeze()
    _write_ready_file(config, url)


def _write_ready_file(config: MasterConfig, url: str) -> None:
    """Write the API's URL and this process's ID as JSON to `ready_file`, if it is set."""
    if config.ready_file:
        ready = {"server": url, "pid": os.getpid()}
        write_atomically(Path(config.ready_file), json.dumps(ready).encode())


if __name__ == "__main__":
    main()
