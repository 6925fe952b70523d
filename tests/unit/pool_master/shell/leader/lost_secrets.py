"""A pool whose event log refers to one secret of each kind, while its secret store is empty."""

import random
from typing import Final

from pool_master.core.log import events as ev
from pool_master.core.log import subject_events as sev
from pool_master.core.log.backup_events import BackupScheduleSet
from pool_master.core.state.directory import DirectoryConfig
from pool_master.core.state.protection.backup import BackupSchedule
from pool_master.core.state.subject import SubjectConfig
from pool_master.shell.leader.alert_settings import AlertSettings
from pool_master.shell.leader.credentials import BACKUPS, SITES, CredentialStore, PoolSecrets
from pool_master.shell.leader.missing_secrets import StoredSecrets
from pool_master.shell.log.writer import Writer
from pool_master.shell.process.sources import REAL_SOURCES
from pool_master.shell.sessions.accounts import Accounts, LoginSecrets
from pool_master.shell.sessions.pool_proxy import PoolProxy
from pool_master.shell.sessions.storage_passwords import StoragePasswords
from shared.xenapi.refs import SubjectRef, derive
from tests.support.facts import POOL
from tests.support.luns import ISCSI, a_san_pool
from tests.support.spec import Example, given
from tests.support.storage import an_sr, pbd_ref
from vmpool.simulator.memory.broker import MemoryBroker
from vmpool.simulator.memory.bus import MemoryBus, MemoryKeyValue

USER: Final = SubjectRef("OpaqueRef:carol")
CHAP: Final = {**ISCSI, "chapuser": "vmpool", "chappassword_secret": derive("lost", "chap")}
_PROXY: Final = {"url": "http://proxy:80", "user": "pool", "exceptions": "", "password_id": "lost"}
_POOL_KEYS: Final = {
    "backup-secrets": "- offsite removed",
    "site-accounts": "annex",
    "alert-secrets": "mail-password webhook-secret webhook-url",
    "mail-destination": "ops@example.org",
    "mail-user": "vmpool",
}


def a_pool_without_its_secrets() -> Example:
    directory = DirectoryConfig(
        urls=("ldaps://ldap",), group_base="dc=x", bind_dn="cn=pool", bind_password_id="lost"
    )
    carol = SubjectConfig(subject_identifier="carol")
    return given(
        *a_san_pool(1),
        *an_sr(1, type="lvmoiscsi"),
        ev.FieldSet(object_class="PBD", ref=pbd_ref(1), field="device_config", value=CHAP),
        ev.FieldSet(object_class="pool", ref=POOL, field="other_config", value=_POOL_KEYS),
        BackupScheduleSet(schedule=BackupSchedule(target="s3:https://s3/vms")),
        BackupScheduleSet(name="offsite", schedule=BackupSchedule(target="s3:s3/vms/offsite")),
        ev.FieldSet(object_class="pool", ref=POOL, field="http_proxy", value=_PROXY),
        sev.DirectoryConfigured(config=directory),
        sev.SubjectCreated(subject=USER, uuid=derive("carol", "subject"), config=carol),
        sev.SubjectTotpEnrolled(subject=USER, enrolment="lost"),
        sev.PasswordFileTotpEnrolled(user="root", enrolment="lost too"),
    )


def empty_store(writer: Writer) -> StoredSecrets:
    bus = MemoryBus(MemoryBroker(random.Random(0)), "master")

    def key(name: str) -> MemoryKeyValue:
        return MemoryKeyValue(bus, "leader", name)

    secrets = PoolSecrets(
        backups=CredentialStore(BACKUPS, key("backups")),
        sites=CredentialStore(SITES, key("sites")),
        storage=StoragePasswords(key("chap")),
        proxy=PoolProxy(key("proxy")),
    )
    logins = LoginSecrets(totp=key("totp"), directory=key("directory"))
    accounts = Accounts({}, REAL_SOURCES, secrets=logins)
    return StoredSecrets(lambda: writer, secrets, AlertSettings({}, key("alerts")), accounts)
