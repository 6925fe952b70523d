"""The fields and methods of the API's classes, in the format of api_model.py.

Written by `poe docs` from the API's data model: change it there.
"""

# fmt: off
# ruff: noqa

ENUMS: dict[str, tuple[str, ...]] = {
    'alert_status': ('active', 'resolved', 'informational'),
    'backup_state': ('untested', 'booted', 'failed'),
    'bond_mode': ('balance-slb', 'active-backup', 'lacp'),
    'certificate_type': ('ca', 'host', 'host_internal'),
    'cls': ('VM', 'Host', 'SR', 'Pool', 'VMPP', 'VMSS', 'PVS_proxy', 'VDI', 'Certificate'),
    'console_protocol': ('vt100', 'rfb', 'rdp'),
    'domain_type': ('hvm', 'pv', 'pv_in_pvh', 'pvh', 'unspecified'),
    'event_operation': ('add', 'del', 'mod'),
    'host_allowed_operations': ('provision', 'evacuate', 'shutdown', 'reboot', 'power_on', 'vm_start', 'vm_resume', 'vm_migrate', 'apply_updates', 'enable'),
    'import_mode': ('import', 'restore', 'preserve', 'check', 'validation'),
    'ip_configuration_mode': ('None', 'DHCP', 'Static'),
    'job_purpose': ('boot_test', 'conversion', 'restore', 'staging', 'validation'),
    'moved_disks': ('default', 'none', 'running', 'all'),
    'network_default_locking_mode': ('unlocked', 'disabled'),
    'network_operations': ('attaching',),
    'network_purpose': ('nbd', 'insecure_nbd'),
    'on_boot': ('reset', 'persist'),
    'on_crash_behaviour': ('destroy', 'coredump_and_destroy', 'restart', 'coredump_and_restart', 'preserve', 'rename_restart'),
    'on_normal_exit': ('destroy', 'restart'),
    'on_softreboot_behavior': ('soft_reboot', 'destroy', 'restart', 'preserve'),
    'patch_guests': ('default', 'migrate', 'move', 'suspend', 'shutdown'),
    'pci_dom0_access': ('enabled', 'disabled', 'disable_on_reboot', 'enable_on_reboot'),
    'persistence_backend': ('xapi',),
    'placement_policy': ('anti_affinity', 'normal', 'affinity', 'strict_anti_affinity', 'strict_affinity'),
    'quiescence': ('quiesced', 'halted', 'disabled', 'unavailable', 'failed', 'unknown'),
    'secureboot_certificates_state': ('ok', 'update_available', 'update_on_boot'),
    'snapshot_purpose': ('backup', 'export', 'site_replication'),
    'storage_operations': ('scan', 'destroy', 'forget', 'plug', 'unplug', 'update', 'vdi_create', 'vdi_introduce', 'vdi_destroy', 'vdi_resize', 'vdi_clone', 'vdi_snapshot', 'vdi_mirror', 'vdi_enable_cbt', 'vdi_disable_cbt', 'vdi_data_destroy', 'vdi_list_changed_blocks', 'vdi_set_on_boot', 'pbd_create', 'pbd_destroy'),
    'task_allowed_operations': ('cancel', 'destroy'),
    'task_status_type': ('pending', 'success', 'failure', 'cancelling', 'cancelled'),
    'tristate_type': ('yes', 'no', 'unspecified'),
    'vbd_mode': ('RO', 'RW'),
    'vbd_operations': ('attach', 'eject', 'insert', 'plug', 'unplug', 'unplug_force', 'pause', 'unpause'),
    'vbd_type': ('CD', 'Disk', 'Floppy'),
    'vdi_operations': ('clone', 'copy', 'resize', 'resize_online', 'snapshot', 'mirror', 'destroy', 'forget', 'update', 'force_unlock', 'generate_config', 'enable_cbt', 'disable_cbt', 'data_destroy', 'list_changed_blocks', 'set_on_boot', 'blocked'),
    'vdi_type': ('system', 'user', 'ephemeral', 'suspend', 'crashdump', 'ha_statefile', 'metadata', 'redo_log', 'rrd', 'pvs_cache', 'cbt_metadata'),
    'vif_locking_mode': ('network_default', 'locked', 'unlocked', 'disabled'),
    'vif_operations': ('attach', 'plug', 'unplug'),
    'vm_operations': ('snapshot', 'clone', 'copy', 'create_template', 'revert', 'checkpoint', 'snapshot_with_quiesce', 'provision', 'start', 'start_on', 'pause', 'unpause', 'clean_shutdown', 'clean_reboot', 'hard_shutdown', 'power_state_reset', 'hard_reboot', 'suspend', 'csvm', 'resume', 'resume_on', 'pool_migrate', 'migrate_send', 'get_boot_record', 'send_sysrq', 'send_trigger', 'query_services', 'shutdown', 'call_plugin', 'changing_memory_live', 'awaiting_memory_live', 'changing_dynamic_range', 'changing_static_range', 'changing_memory_limits', 'changing_shadow_memory', 'changing_shadow_memory_live', 'changing_VCPUs', 'changing_VCPUs_live', 'changing_NVRAM', 'assert_operation_valid', 'data_source_op', 'update_allowed_operations', 'make_into_template', 'import', 'export', 'metadata_export', 'reverting', 'destroy', 'create_vtpm'),
    'vm_power_state': ('Halted', 'Paused', 'Running', 'Suspended'),
    'vm_uefi_mode': ('setup', 'user'),
    'vmss_frequency': ('hourly', 'daily', 'weekly'),
    'vmss_type': ('snapshot', 'checkpoint', 'snapshot_with_quiesce'),
    'vtpm_operations': ('destroy',),
    'vusb_operations': ('attach', 'plug', 'unplug'),
}
CLASSES: dict[str, tuple[bool, str, str]] = {
    'session': (False, r"""
uuid STRING RUNTIME
this_host REF/host RUNTIME
this_user REF/user RUNTIME
last_active DATETIME RUNTIME
pool BOOL RUNTIME
other_config MAP/STRING/STRING RW
is_local_superuser BOOL RUNTIME
subject REF/subject RUNTIME
validation_time DATETIME RUNTIME
auth_user_name STRING RUNTIME
originator STRING RUNTIME
rbac_permissions SET/STRING CONSTRUCTOR
must_enrol_totp BOOL RUNTIME
auth_user_sid STRING RUNTIME
tasks SET/REF/task RUNTIME
parent REF/session RUNTIME
client_certificate BOOL RUNTIME
""", r"""
login_with_password shell - REF/session uname:STRING pwd:STRING version:STRING='' originator:STRING=''
logout shell - VOID
create_historical shell - REF/session point_in_time:STRING
change_password shell - VOID old_pwd:STRING new_pwd:STRING
begin_totp_enrolment shell - MAP/STRING/STRING password:STRING
confirm_totp_enrolment shell - SET/STRING code:STRING
disable_totp shell - VOID password:STRING
get_all_subject_identifiers shell - SET/STRING
logout_subject_identifier shell - VOID subject_identifier:STRING
get_record shell - RECORD/session self:REF/session
get_by_uuid shell - REF/session uuid:STRING
get_uuid shell - STRING self:REF/session
get_this_host shell - REF/host self:REF/session
get_this_user shell - REF/user self:REF/session
get_last_active shell - DATETIME self:REF/session
get_pool shell - BOOL self:REF/session
get_other_config shell - MAP/STRING/STRING self:REF/session
get_is_local_superuser shell - BOOL self:REF/session
get_subject shell - REF/subject self:REF/session
get_validation_time shell - DATETIME self:REF/session
get_auth_user_name shell - STRING self:REF/session
get_originator shell - STRING self:REF/session
get_rbac_permissions shell - SET/STRING self:REF/session
get_must_enrol_totp shell - BOOL self:REF/session
get_auth_user_sid shell - STRING self:REF/session
get_tasks shell - SET/REF/task self:REF/session
get_parent shell - REF/session self:REF/session
get_client_certificate shell - BOOL self:REF/session
"""),
    'event': (False, r"""
id INT CONSTRUCTOR
timestamp STRING CONSTRUCTOR
object_class STRING CONSTRUCTOR
operation ENUM/event_operation CONSTRUCTOR
reference STRING CONSTRUCTOR
obj_uuid STRING CONSTRUCTOR
""", r"""
from shell - RECORD/event+batch classes:SET/STRING token:STRING timeout:FLOAT fields:MAP/STRING/SET/STRING={}
get_tables shell - RECORD/event+tables fields:MAP/STRING/SET/STRING refs:SET/STRING=()
inject shell - STRING cls:STRING ref:STRING
get_log shell - SET/MAP/STRING/STRING filter:MAP/STRING/STRING
search_log shell - SET/MAP/STRING/STRING filter:MAP/STRING/STRING
get_task_titles shell - SET/MAP/STRING/STRING tasks:SET/STRING
get_log_status shell - MAP/STRING/STRING
verify_log shell - VOID
get_proof shell - STRING sequence:INT
get_reasons shell - SET/MAP/STRING/STRING ref:STRING
register shell - VOID classes:SET/STRING
unregister shell - VOID classes:SET/STRING
next shell - SET/RECORD/event
get_current_id shell - INT
"""),
    'pool': (True, r"""
uuid STRING RUNTIME
name_label STRING RW
name_description STRING RW
master REF/host RUNTIME
default_SR REF/SR RW
suspend_image_SR REF/SR RW
crash_dump_SR REF/SR RW
heartbeat_SR REF/SR RUNTIME
relocated_directories MAP/STRING/STRING RUNTIME
other_config MAP/STRING/STRING RW
tags SET/STRING RW
gui_config MAP/STRING/STRING RW
health_check_config MAP/STRING/STRING RW
ha_allow_overcommit BOOL RW
wlb_enabled BOOL RW
policy_no_vendor_device BOOL RW
live_patching_disabled BOOL RW
is_psr_pending BOOL RW
migration_compression BOOL RW
ha_enabled BOOL RUNTIME
ha_configuration MAP/STRING/STRING RUNTIME
ha_host_failures_to_tolerate INT RUNTIME
ha_plan_exists_for INT RUNTIME
ha_overcommitted BOOL RUNTIME
ha_paused_until DATETIME RUNTIME
ha_awaited_hosts SET/REF/host RUNTIME
unconfirmed_hosts SET/REF/host RUNTIME
retention_hold STRING RUNTIME
software_update MAP/STRING/STRING RUNTIME
machines MAP/STRING/MAP/STRING/STRING RUNTIME
machine_shutdowns MAP/STRING/INT RUNTIME
time_zone STRING RUNTIME
http_proxy MAP/STRING/STRING RUNTIME
totp_required BOOL RUNTIME
coordinator_bias BOOL RW
backup_owner STRING RUNTIME
backup_schedule MAP/STRING/STRING RUNTIME
backup_schedules MAP/STRING/MAP/STRING/STRING RUNTIME
state_backups MAP/STRING/MAP/STRING/STRING RUNTIME
cpu_info MAP/STRING/STRING RUNTIME
last_validation MAP/STRING/STRING RUNTIME
ha_statefiles SET/STRING RUNTIME
ha_cluster_stack STRING RUNTIME
blobs MAP/STRING/STRING RUNTIME
wlb_url STRING RUNTIME
wlb_username STRING RUNTIME
wlb_verify_cert BOOL RUNTIME
redo_log_enabled BOOL RUNTIME
redo_log_vdi REF/VDI RUNTIME
vswitch_controller STRING RUNTIME
restrictions MAP/STRING/STRING RUNTIME
metadata_VDIs SET/REF/VDI RUNTIME
allowed_operations SET/STRING RUNTIME
current_operations MAP/STRING/STRING RUNTIME
guest_agent_config MAP/STRING/STRING RUNTIME
igmp_snooping_enabled BOOL RUNTIME
uefi_certificates STRING CONSTRUCTOR
custom_uefi_certificates STRING CONSTRUCTOR
tls_verification_enabled BOOL RUNTIME
repositories SET/REF/ RUNTIME
client_certificate_auth_enabled BOOL RUNTIME
client_certificate_auth_name STRING RUNTIME
repository_proxy_url STRING RUNTIME
repository_proxy_username STRING RUNTIME
repository_proxy_password REF/ RUNTIME
local_auth_max_threads INT CONSTRUCTOR
ext_auth_max_threads INT CONSTRUCTOR
telemetry_uuid REF/ RUNTIME
telemetry_frequency STRING RUNTIME
telemetry_next_collection DATETIME RUNTIME
last_update_sync DATETIME RUNTIME
update_sync_frequency STRING RUNTIME
update_sync_day INT RUNTIME
update_sync_enabled BOOL RUNTIME
""", r"""
enable_ha command async,combinable VOID heartbeat_srs:SET/REF/SR configuration:MAP/STRING/STRING={}
set_ha_timeout command async,combinable VOID self:REF/pool value:INT
disable_ha command async VOID
ha_prevent_restarts_for command async VOID seconds:INT
set_ha_host_failures_to_tolerate command async,combinable VOID self:REF/pool value:INT
pause_ha command async VOID seconds:INT
ha_failover_plan_exists query async BOOL n:INT
ha_compute_max_host_failures_to_tolerate query async INT
ha_compute_hypothetical_max_host_failures_to_tolerate query async INT configuration:MAP/REF/VM/STRING
ha_compute_vm_failover_plan query async MAP/REF/VM/MAP/STRING/STRING failed_hosts:SET/REF/host failed_vms:SET/REF/VM
ha_get_pending_restarts query async MAP/REF/VM/STRING
get_last_failover shell - STRING
ha_compute_storage_loss_exceptions query async MAP/REF/VM/STRING
ha_request_forecast command async VOID
ha_get_forecast query async MAP/STRING/MAP/STRING/STRING
ha_compute_quorum_loss shell async MAP/STRING/STRING n:INT failed_hosts:SET/REF/host=()
get_fault_tolerance shell async MAP/STRING/STRING
designate_new_master shell async VOID host:REF/host
step_down_master shell - VOID master:STRING='' interrupt_transfers:BOOL=False
get_masters shell async MAP/STRING/MAP/STRING/STRING
create_join_token shell - STRING
is_join_token_revoked shell async BOOL creator:STRING
emergency_transition_to_master shell async VOID
recover_slaves shell async SET/REF/host
set_alert_secrets shell - VOID value:MAP/STRING/STRING changes:SET/STRING=() expected:SET/STRING=()
send_test_alert shell async MAP/STRING/STRING
get_alert_channels shell async MAP/STRING/MAP/STRING/STRING
set_http_proxy shell - VOID self:REF/pool value:MAP/STRING/STRING
get_proxy_credentials shell - MAP/STRING/STRING
validate command - REF/task hosts:SET/REF/host=() srs:SET/REF/SR=() networks:SET/REF/network=()
get_validation query async STRING
begin_validation command async VOID task:REF/task
report_validation command async VOID task:REF/task progress:FLOAT step:STRING
get_job_objects query async MAP/STRING/STRING purpose:ENUM/job_purpose job_id:STRING
get_validation_objects query async MAP/STRING/STRING
apply_changes shell async VOID changes:SET/STRING expected:SET/STRING=() force:BOOL=False
create_VLAN command async SET/REF/PIF device:STRING network:REF/network VLAN:INT
create_VLAN_from_PIF command async SET/REF/PIF pif:REF/PIF network:REF/network VLAN:INT
has_extension query async BOOL self:REF/pool name:STRING
get_license_state query async MAP/STRING/STRING self:REF/pool
get_guest_secureboot_readiness query async STRING self:REF/pool
get_findings shell - MAP/REF/host/SET/MAP/STRING/STRING
set_backup_schedule command async,combinable VOID self:REF/pool value:MAP/STRING/STRING name:STRING=''
set_software_update command async,combinable VOID self:REF/pool value:MAP/STRING/STRING
report_software_update command async VOID self:REF/pool packages:STRING step:STRING
report_packages command async VOID machine:STRING report:STRING
get_patch_status query async MAP/STRING/MAP/STRING/STRING
preview_patch query async RECORD/patch_preview machine:STRING security_only:BOOL=False guests:ENUM/patch_guests='default' allow_overcommit:BOOL=False
check_packages command async VOID machines:SET/STRING=()
patch command async VOID machines:SET/STRING=() security_only:BOOL=False guests:ENUM/patch_guests='default' allow_overcommit:BOOL=False reboot_timeout:INT=1200
report_patch_machine command async VOID self:REF/pool run:STRING machine:STRING boot_id:STRING
set_backup_secrets shell - VOID name:STRING value:MAP/STRING/STRING changes:SET/STRING=() expected:SET/STRING=()
get_backup_secrets shell - MAP/STRING/STRING name:STRING target:STRING=''
set_site_account shell - VOID name:STRING value:MAP/STRING/STRING
get_site_account shell - MAP/STRING/STRING name:STRING
get_ca_certificates shell async STRING
eject operation async VOID host:REF/host move_disks:ENUM/moved_disks='default' confirmed:SET/STRING=None
eject_machine operation async VOID uuid:STRING
report_ejection command async VOID task:REF/task progress:FLOAT step:STRING
set_machines command async,combinable VOID self:REF/pool value:MAP/STRING/MAP/STRING/STRING
set_time_zone command async,combinable VOID self:REF/pool value:STRING
preview_set_backup_schedule query async MAP/STRING/INT self:REF/pool value:MAP/STRING/STRING name:STRING=''
confirm_time shell async VOID
enable_external_auth shell - VOID pool:REF/pool config:MAP/STRING/STRING service_name:STRING auth_type:STRING
disable_external_auth shell - VOID pool:REF/pool config:MAP/STRING/STRING={}
get_password_file_totp shell async MAP/STRING/BOOL self:REF/pool
reset_password_file_totp shell async VOID self:REF/pool user:STRING
set_totp_required shell - VOID self:REF/pool value:BOOL
shutdown_machines command async VOID
confirm_machine_shutdown command async VOID uuid:STRING
get_restore_report query async SET/MAP/STRING/STRING
declare_rewound command async VOID
get_free_memory query async MAP/REF/host/INT
get_next_runs query async MAP/STRING/STRING
get_record query - RECORD/pool self:REF/pool
get_by_uuid query - REF/pool uuid:STRING
get_by_name_label query - SET/REF/pool label:STRING
get_all query - SET/REF/pool
get_all_records query - MAP/REF/pool/RECORD/pool
get_all_records_where query - MAP/REF/pool/RECORD/pool expr:STRING
get_all_where query - SET/REF/pool expr:STRING
get_uuid query - STRING self:REF/pool
get_name_label query - STRING self:REF/pool
set_name_label command combinable VOID self:REF/pool value:STRING
get_name_description query - STRING self:REF/pool
set_name_description command combinable VOID self:REF/pool value:STRING
get_master query - REF/host self:REF/pool
get_default_SR query - REF/SR self:REF/pool
set_default_SR command combinable VOID self:REF/pool value:REF/SR
get_suspend_image_SR query - REF/SR self:REF/pool
set_suspend_image_SR command combinable VOID self:REF/pool value:REF/SR
get_crash_dump_SR query - REF/SR self:REF/pool
set_crash_dump_SR command combinable VOID self:REF/pool value:REF/SR
get_heartbeat_SR query - REF/SR self:REF/pool
get_relocated_directories query - MAP/STRING/STRING self:REF/pool
get_other_config query - MAP/STRING/STRING self:REF/pool
set_other_config command combinable VOID self:REF/pool value:MAP/STRING/STRING
add_to_other_config command accessor,combinable VOID self:REF/pool key:STRING value:STRING
remove_from_other_config command combinable VOID self:REF/pool key:STRING
get_tags query - SET/STRING self:REF/pool
set_tags command combinable VOID self:REF/pool value:SET/STRING
add_tags command combinable VOID self:REF/pool value:STRING
remove_tags command combinable VOID self:REF/pool value:STRING
get_gui_config query - MAP/STRING/STRING self:REF/pool
set_gui_config command combinable VOID self:REF/pool value:MAP/STRING/STRING
add_to_gui_config command accessor,combinable VOID self:REF/pool key:STRING value:STRING
remove_from_gui_config command combinable VOID self:REF/pool key:STRING
get_health_check_config query - MAP/STRING/STRING self:REF/pool
set_health_check_config command combinable VOID self:REF/pool value:MAP/STRING/STRING
add_to_health_check_config command accessor,combinable VOID self:REF/pool key:STRING value:STRING
remove_from_health_check_config command combinable VOID self:REF/pool key:STRING
get_ha_allow_overcommit query - BOOL self:REF/pool
set_ha_allow_overcommit command combinable VOID self:REF/pool value:BOOL
get_wlb_enabled query - BOOL self:REF/pool
set_wlb_enabled command combinable VOID self:REF/pool value:BOOL
get_policy_no_vendor_device query - BOOL self:REF/pool
set_policy_no_vendor_device command combinable VOID self:REF/pool value:BOOL
get_live_patching_disabled query - BOOL self:REF/pool
set_live_patching_disabled command combinable VOID self:REF/pool value:BOOL
get_is_psr_pending query - BOOL self:REF/pool
set_is_psr_pending command combinable VOID self:REF/pool value:BOOL
get_migration_compression query - BOOL self:REF/pool
set_migration_compression command combinable VOID self:REF/pool value:BOOL
get_ha_enabled query - BOOL self:REF/pool
get_ha_configuration query - MAP/STRING/STRING self:REF/pool
get_ha_host_failures_to_tolerate query - INT self:REF/pool
get_ha_plan_exists_for query - INT self:REF/pool
get_ha_overcommitted query - BOOL self:REF/pool
get_ha_paused_until query - DATETIME self:REF/pool
get_ha_awaited_hosts query - SET/REF/host self:REF/pool
get_unconfirmed_hosts query - SET/REF/host self:REF/pool
get_retention_hold query - STRING self:REF/pool
get_software_update query - MAP/STRING/STRING self:REF/pool
get_machines query - MAP/STRING/MAP/STRING/STRING self:REF/pool
get_machine_shutdowns query - MAP/STRING/INT self:REF/pool
get_time_zone query - STRING self:REF/pool
get_http_proxy query - MAP/STRING/STRING self:REF/pool
get_totp_required query - BOOL self:REF/pool
get_coordinator_bias query - BOOL self:REF/pool
set_coordinator_bias command combinable VOID self:REF/pool value:BOOL
get_backup_owner query - STRING self:REF/pool
get_backup_schedule query - MAP/STRING/STRING self:REF/pool
get_backup_schedules query - MAP/STRING/MAP/STRING/STRING self:REF/pool
get_state_backups query - MAP/STRING/MAP/STRING/STRING self:REF/pool
get_cpu_info query - MAP/STRING/STRING self:REF/pool
get_last_validation query - MAP/STRING/STRING self:REF/pool
get_ha_statefiles query - SET/STRING self:REF/pool
get_ha_cluster_stack query - STRING self:REF/pool
get_blobs query - MAP/STRING/STRING self:REF/pool
get_wlb_url query - STRING self:REF/pool
get_wlb_username query - STRING self:REF/pool
get_wlb_verify_cert query - BOOL self:REF/pool
get_redo_log_enabled query - BOOL self:REF/pool
get_redo_log_vdi query - REF/VDI self:REF/pool
get_vswitch_controller query - STRING self:REF/pool
get_restrictions query - MAP/STRING/STRING self:REF/pool
get_metadata_VDIs query - SET/REF/VDI self:REF/pool
get_allowed_operations query - SET/STRING self:REF/pool
get_current_operations query - MAP/STRING/STRING self:REF/pool
get_guest_agent_config query - MAP/STRING/STRING self:REF/pool
get_igmp_snooping_enabled query - BOOL self:REF/pool
get_uefi_certificates query - STRING self:REF/pool
get_custom_uefi_certificates query - STRING self:REF/pool
get_tls_verification_enabled query - BOOL self:REF/pool
get_repositories query - SET/REF/ self:REF/pool
get_client_certificate_auth_enabled query - BOOL self:REF/pool
get_client_certificate_auth_name query - STRING self:REF/pool
get_repository_proxy_url query - STRING self:REF/pool
get_repository_proxy_username query - STRING self:REF/pool
get_repository_proxy_password query - REF/ self:REF/pool
get_local_auth_max_threads query - INT self:REF/pool
get_ext_auth_max_threads query - INT self:REF/pool
get_telemetry_uuid query - REF/ self:REF/pool
get_telemetry_frequency query - STRING self:REF/pool
get_telemetry_next_collection query - DATETIME self:REF/pool
get_last_update_sync query - DATETIME self:REF/pool
get_update_sync_frequency query - STRING self:REF/pool
get_update_sync_day query - INT self:REF/pool
get_update_sync_enabled query - BOOL self:REF/pool
"""),
    'host': (True, r"""
uuid STRING RUNTIME
name_label STRING RW
name_description STRING RW
enabled BOOL RUNTIME
is_unreachable BOOL RUNTIME
is_unresponsive BOOL RUNTIME
is_fencing_requested BOOL RUNTIME
has_watchdog BOOL RUNTIME
kernel_watchdog MAP/STRING/STRING RUNTIME
virtualization MAP/STRING/STRING RUNTIME
memory_overhead INT RUNTIME
memory_unmanaged INT RUNTIME
software_version MAP/STRING/STRING CONSTRUCTOR
other_config MAP/STRING/STRING RW
capabilities SET/STRING CONSTRUCTOR
iscsi_iqn STRING CONSTRUCTOR
cpu_info MAP/STRING/STRING RUNTIME
bios_strings MAP/STRING/STRING RUNTIME
hostname STRING RW
address STRING RW
metrics REF/host_metrics RUNTIME
suspend_image_sr REF/SR RW
crash_dump_sr REF/SR RW
logging MAP/STRING/STRING RW
tags SET/STRING RW
guest_VCPUs_params MAP/STRING/STRING RW
multipathing BOOL RUNTIME
supported_bootloaders SET/STRING RUNTIME
patch_status MAP/STRING/STRING RUNTIME
PCIs SET/REF/PCI RUNTIME
PUSBs SET/REF/PUSB RUNTIME
resident_VMs SET/REF/VM RUNTIME
control_domain REF/VM RUNTIME
allowed_operations SET/ENUM/host_allowed_operations RUNTIME
PBDs SET/REF/PBD RUNTIME
current_operations MAP/REF/task/ENUM/host_allowed_operations RUNTIME
failback_VMs SET/REF/VM RUNTIME
pending_power_action STRING RUNTIME
conditions MAP/STRING/MAP/STRING/STRING RUNTIME
host_CPUs SET/REF/host_cpu RUNTIME
certificates SET/REF/Certificate RUNTIME
PIFs SET/REF/PIF RUNTIME
external_auth_type STRING RUNTIME
external_auth_service_name STRING RUNTIME
external_auth_configuration MAP/STRING/STRING RUNTIME
API_version_vendor STRING RUNTIME
API_version_vendor_implementation MAP/STRING/STRING RUNTIME
API_version_major INT RUNTIME
API_version_minor INT RUNTIME
cpu_configuration MAP/STRING/STRING RUNTIME
sched_policy STRING RUNTIME
crashdumps SET/REF/ RUNTIME
patches SET/REF/ RUNTIME
updates SET/REF/ RUNTIME
license_params MAP/STRING/STRING RUNTIME
ha_statefiles SET/STRING RUNTIME
ha_network_peers SET/STRING RUNTIME
blobs MAP/STRING/STRING RUNTIME
edition STRING RUNTIME
license_server MAP/STRING/STRING RUNTIME
power_on_mode STRING RUNTIME
power_on_config MAP/STRING/STRING RUNTIME
local_cache_sr REF/SR CONSTRUCTOR
chipset_info MAP/STRING/STRING RUNTIME
PGPUs SET/REF/ RUNTIME
ssl_legacy BOOL CONSTRUCTOR
display STRING RUNTIME
virtual_hardware_platform_versions SET/INT RUNTIME
updates_requiring_reboot SET/REF/ RUNTIME
features SET/REF/ RUNTIME
uefi_certificates STRING CONSTRUCTOR
editions SET/STRING RUNTIME
pending_guidances SET/STRING RUNTIME
pending_guidances_recommended SET/STRING RUNTIME
pending_guidances_full SET/STRING RUNTIME
tls_verification_enabled BOOL RUNTIME
last_software_update DATETIME RUNTIME
https_only BOOL RUNTIME
latest_synced_updates_applied STRING RUNTIME
numa_affinity_policy STRING RUNTIME
last_update_hash STRING RUNTIME
""", r"""
create command async,hidden REF/host uuid:STRING name_label:STRING name_description:STRING='' hostname:STRING='' address:STRING=''
destroy command async VOID self:REF/host confirmed:SET/STRING=None
enable command async VOID host:REF/host
disable command async VOID host:REF/host auto_enable:BOOL=True allow_overcommit:BOOL=False
compute_free_memory query async INT host:REF/host
compute_memory_overhead query async INT host:REF/host
get_server_certificate shell async STRING host:REF/host
get_rejected_hosts shell async MAP/STRING/MAP/STRING/STRING
get_unknown_domains shell async MAP/STRING/MAP/STRING/STRING host:REF/host
adopt operation async REF/VM host:REF/host domain:STRING
get_data_sources shell async SET/RECORD/data_source host:REF/host
query_data_source shell async FLOAT host:REF/host data_source:STRING
get_servertime shell async DATETIME host:REF/host
get_server_localtime shell async DATETIME host:REF/host
evacuate operation async VOID host:REF/host network:REF/network='OpaqueRef:NULL' evacuate_batch_size:INT=0 allow_overcommit:BOOL=False move_disks:ENUM/moved_disks='default'
preview_evacuation query async SET/MAP/STRING/STRING self:REF/host move_disks:ENUM/moved_disks
preview_removal query async SET/MAP/STRING/STRING self:REF/host move_disks:ENUM/moved_disks confirmed:SET/STRING=()
get_vms_which_prevent_evacuation query async MAP/REF/VM/SET/STRING self:REF/host move_disks:ENUM/moved_disks='default'
retrieve_wlb_evacuate_recommendations query async MAP/REF/VM/SET/STRING self:REF/host move_disks:ENUM/moved_disks='default'
assert_can_evacuate command async VOID host:REF/host allow_overcommit:BOOL=False move_disks:ENUM/moved_disks='default'
reboot operation async VOID host:REF/host guests:STRING='' allow_overcommit:BOOL=False move_disks:ENUM/moved_disks='default'
shutdown operation async VOID host:REF/host guests:STRING='' allow_overcommit:BOOL=False move_disks:ENUM/moved_disks='default'
declare_dead shell async VOID host:REF/host reason:STRING=''
fence command async VOID host:REF/host
get_findings shell - SET/MAP/STRING/STRING host:REF/host
get_package_status shell - RECORD/package_status host:REF/host
get_service_log shell - STRING host:REF/host service:STRING
restart_agent shell async VOID host:REF/host
restart_hypervisor shell async VOID host:REF/host
syslog_reconfigure shell async VOID host:REF/host
power_on shell async VOID host:REF/host
get_unresponsive_hosts shell async MAP/REF/host/MAP/STRING/STRING
get_fence_status shell async STRING host:REF/host
read_storage_heartbeat shell async STRING host:REF/host peer:REF/host
get_balance_recommendations shell async SET/MAP/STRING/STRING
apply_balance_recommendation operation async VOID vm:REF/VM destination:REF/host
accept_change command async VOID host:REF/host bridge:STRING
migrate_receive shell - MAP/STRING/STRING host:REF/host network:REF/network options:MAP/STRING/STRING={}
call_plugin query async STRING host:REF/host plugin:STRING fn:STRING args:MAP/STRING/STRING
has_extension query async BOOL host:REF/host name:STRING
get_sched_gran query async STRING self:REF/host
get_management_interface query async REF/PIF host:REF/host
get_record query - RECORD/host self:REF/host
get_by_uuid query - REF/host uuid:STRING
get_by_name_label query - SET/REF/host label:STRING
get_all query - SET/REF/host
get_all_records query - MAP/REF/host/RECORD/host
get_all_records_where query - MAP/REF/host/RECORD/host expr:STRING
get_all_where query - SET/REF/host expr:STRING
get_uuid query - STRING self:REF/host
get_name_label query - STRING self:REF/host
set_name_label command combinable VOID self:REF/host value:STRING
get_name_description query - STRING self:REF/host
set_name_description command combinable VOID self:REF/host value:STRING
get_enabled query - BOOL self:REF/host
get_is_unreachable query - BOOL self:REF/host
get_is_unresponsive query - BOOL self:REF/host
get_is_fencing_requested query - BOOL self:REF/host
get_has_watchdog query - BOOL self:REF/host
get_kernel_watchdog query - MAP/STRING/STRING self:REF/host
get_virtualization query - MAP/STRING/STRING self:REF/host
get_memory_overhead query - INT self:REF/host
get_memory_unmanaged query - INT self:REF/host
get_software_version query - MAP/STRING/STRING self:REF/host
get_other_config query - MAP/STRING/STRING self:REF/host
set_other_config command combinable VOID self:REF/host value:MAP/STRING/STRING
add_to_other_config command accessor,combinable VOID self:REF/host key:STRING value:STRING
remove_from_other_config command combinable VOID self:REF/host key:STRING
get_capabilities query - SET/STRING self:REF/host
get_iscsi_iqn query - STRING self:REF/host
get_cpu_info query - MAP/STRING/STRING self:REF/host
get_bios_strings query - MAP/STRING/STRING self:REF/host
get_hostname query - STRING self:REF/host
set_hostname command combinable VOID self:REF/host value:STRING
get_address query - STRING self:REF/host
set_address command combinable VOID self:REF/host value:STRING
get_metrics query - REF/host_metrics self:REF/host
get_suspend_image_sr query - REF/SR self:REF/host
set_suspend_image_sr command combinable VOID self:REF/host value:REF/SR
get_crash_dump_sr query - REF/SR self:REF/host
set_crash_dump_sr command combinable VOID self:REF/host value:REF/SR
get_logging query - MAP/STRING/STRING self:REF/host
set_logging command combinable VOID self:REF/host value:MAP/STRING/STRING
add_to_logging command accessor,combinable VOID self:REF/host key:STRING value:STRING
remove_from_logging command combinable VOID self:REF/host key:STRING
get_tags query - SET/STRING self:REF/host
set_tags command combinable VOID self:REF/host value:SET/STRING
add_tags command combinable VOID self:REF/host value:STRING
remove_tags command combinable VOID self:REF/host value:STRING
get_guest_VCPUs_params query - MAP/STRING/STRING self:REF/host
set_guest_VCPUs_params command combinable VOID self:REF/host value:MAP/STRING/STRING
add_to_guest_VCPUs_params command accessor,combinable VOID self:REF/host key:STRING value:STRING
remove_from_guest_VCPUs_params command combinable VOID self:REF/host key:STRING
get_multipathing query - BOOL self:REF/host
get_supported_bootloaders query - SET/STRING self:REF/host
get_patch_status query - MAP/STRING/STRING self:REF/host
get_PCIs query - SET/REF/PCI self:REF/host
get_PUSBs query - SET/REF/PUSB self:REF/host
get_resident_VMs query - SET/REF/VM self:REF/host
get_control_domain query - REF/VM self:REF/host
get_allowed_operations query - SET/ENUM/host_allowed_operations self:REF/host
get_PBDs query - SET/REF/PBD self:REF/host
get_current_operations query - MAP/REF/task/ENUM/host_allowed_operations self:REF/host
get_failback_VMs query - SET/REF/VM self:REF/host
get_pending_power_action query - STRING self:REF/host
get_conditions query - MAP/STRING/MAP/STRING/STRING self:REF/host
get_host_CPUs query - SET/REF/host_cpu self:REF/host
get_certificates query - SET/REF/Certificate self:REF/host
get_PIFs query - SET/REF/PIF self:REF/host
get_external_auth_type query - STRING self:REF/host
get_external_auth_service_name query - STRING self:REF/host
get_external_auth_configuration query - MAP/STRING/STRING self:REF/host
get_API_version_vendor query - STRING self:REF/host
get_API_version_vendor_implementation query - MAP/STRING/STRING self:REF/host
get_API_version_major query - INT self:REF/host
get_API_version_minor query - INT self:REF/host
get_cpu_configuration query - MAP/STRING/STRING self:REF/host
get_sched_policy query - STRING self:REF/host
get_crashdumps query - SET/REF/ self:REF/host
get_patches query - SET/REF/ self:REF/host
get_updates query - SET/REF/ self:REF/host
get_license_params query - MAP/STRING/STRING self:REF/host
get_ha_statefiles query - SET/STRING self:REF/host
get_ha_network_peers query - SET/STRING self:REF/host
get_blobs query - MAP/STRING/STRING self:REF/host
get_edition query - STRING self:REF/host
get_license_server query - MAP/STRING/STRING self:REF/host
get_power_on_mode query - STRING self:REF/host
get_power_on_config query - MAP/STRING/STRING self:REF/host
get_local_cache_sr query - REF/SR self:REF/host
get_chipset_info query - MAP/STRING/STRING self:REF/host
get_PGPUs query - SET/REF/ self:REF/host
get_ssl_legacy query - BOOL self:REF/host
get_display query - STRING self:REF/host
get_virtual_hardware_platform_versions query - SET/INT self:REF/host
get_updates_requiring_reboot query - SET/REF/ self:REF/host
get_features query - SET/REF/ self:REF/host
get_uefi_certificates query - STRING self:REF/host
get_editions query - SET/STRING self:REF/host
get_pending_guidances query - SET/STRING self:REF/host
get_pending_guidances_recommended query - SET/STRING self:REF/host
get_pending_guidances_full query - SET/STRING self:REF/host
get_tls_verification_enabled query - BOOL self:REF/host
get_last_software_update query - DATETIME self:REF/host
get_https_only query - BOOL self:REF/host
get_latest_synced_updates_applied query - STRING self:REF/host
get_numa_affinity_policy query - STRING self:REF/host
get_last_update_hash query - STRING self:REF/host
"""),
    'host_metrics': (True, r"""
uuid STRING RUNTIME
memory_total INT RUNTIME
memory_free INT RUNTIME
live BOOL RUNTIME
last_updated DATETIME RUNTIME
other_config MAP/STRING/STRING RW
""", r"""
get_record query - RECORD/host_metrics self:REF/host_metrics
get_by_uuid query - REF/host_metrics uuid:STRING
get_all query - SET/REF/host_metrics
get_all_records query - MAP/REF/host_metrics/RECORD/host_metrics
get_all_records_where query - MAP/REF/host_metrics/RECORD/host_metrics expr:STRING
get_all_where query - SET/REF/host_metrics expr:STRING
get_uuid query - STRING self:REF/host_metrics
get_memory_total query - INT self:REF/host_metrics
get_memory_free query - INT self:REF/host_metrics
get_live query - BOOL self:REF/host_metrics
get_last_updated query - DATETIME self:REF/host_metrics
get_other_config query - MAP/STRING/STRING self:REF/host_metrics
set_other_config command combinable VOID self:REF/host_metrics value:MAP/STRING/STRING
add_to_other_config command accessor,combinable VOID self:REF/host_metrics key:STRING value:STRING
remove_from_other_config command combinable VOID self:REF/host_metrics key:STRING
"""),
    'host_cpu': (True, r"""
uuid STRING RUNTIME
host REF/host RUNTIME
number INT RUNTIME
other_config MAP/STRING/STRING RW
vendor STRING RUNTIME
speed INT RUNTIME
modelname STRING RUNTIME
family INT RUNTIME
model INT RUNTIME
stepping STRING RUNTIME
flags STRING RUNTIME
features STRING RUNTIME
utilisation FLOAT RUNTIME
""", r"""
get_record query - RECORD/host_cpu self:REF/host_cpu
get_by_uuid query - REF/host_cpu uuid:STRING
get_all query - SET/REF/host_cpu
get_all_records query - MAP/REF/host_cpu/RECORD/host_cpu
get_all_records_where query - MAP/REF/host_cpu/RECORD/host_cpu expr:STRING
get_all_where query - SET/REF/host_cpu expr:STRING
get_uuid query - STRING self:REF/host_cpu
get_host query - REF/host self:REF/host_cpu
get_number query - INT self:REF/host_cpu
get_other_config query - MAP/STRING/STRING self:REF/host_cpu
set_other_config command combinable VOID self:REF/host_cpu value:MAP/STRING/STRING
add_to_other_config command accessor,combinable VOID self:REF/host_cpu key:STRING value:STRING
remove_from_other_config command combinable VOID self:REF/host_cpu key:STRING
get_vendor query - STRING self:REF/host_cpu
get_speed query - INT self:REF/host_cpu
get_modelname query - STRING self:REF/host_cpu
get_family query - INT self:REF/host_cpu
get_model query - INT self:REF/host_cpu
get_stepping query - STRING self:REF/host_cpu
get_flags query - STRING self:REF/host_cpu
get_features query - STRING self:REF/host_cpu
get_utilisation query - FLOAT self:REF/host_cpu
"""),
    'Certificate': (True, r"""
uuid STRING RUNTIME
not_before DATETIME CONSTRUCTOR
not_after DATETIME CONSTRUCTOR
fingerprint_sha256 STRING CONSTRUCTOR
fingerprint_sha1 STRING CONSTRUCTOR
fingerprint STRING RUNTIME
host REF/host RUNTIME
name STRING RUNTIME
type ENUM/certificate_type RUNTIME
""", r"""
get_record query - RECORD/Certificate self:REF/Certificate
get_by_uuid query - REF/Certificate uuid:STRING
get_all query - SET/REF/Certificate
get_all_records query - MAP/REF/Certificate/RECORD/Certificate
get_all_records_where query - MAP/REF/Certificate/RECORD/Certificate expr:STRING
get_all_where query - SET/REF/Certificate expr:STRING
get_uuid query - STRING self:REF/Certificate
get_not_before query - DATETIME self:REF/Certificate
get_not_after query - DATETIME self:REF/Certificate
get_fingerprint_sha256 query - STRING self:REF/Certificate
get_fingerprint_sha1 query - STRING self:REF/Certificate
get_fingerprint query - STRING self:REF/Certificate
get_host query - REF/host self:REF/Certificate
get_name query - STRING self:REF/Certificate
get_type query - ENUM/certificate_type self:REF/Certificate
"""),
    'PIF': (True, r"""
uuid STRING RUNTIME
device STRING CONSTRUCTOR
network REF/network CONSTRUCTOR
host REF/host CONSTRUCTOR
MAC STRING CONSTRUCTOR
MTU INT CONSTRUCTOR
VLAN INT CONSTRUCTOR
physical BOOL RUNTIME
currently_attached BOOL RUNTIME
metrics REF/PIF_metrics RUNTIME
IP STRING RUNTIME
netmask STRING RUNTIME
other_config MAP/STRING/STRING RW
VLAN_master_of REF/VLAN RUNTIME
bond_slave_of REF/Bond RUNTIME
management BOOL RUNTIME
bond_master_of SET/REF/Bond RUNTIME
VLAN_slave_of SET/REF/VLAN RUNTIME
ip_configuration_mode ENUM/ip_configuration_mode RUNTIME
gateway STRING RUNTIME
DNS STRING RUNTIME
disallow_unplug BOOL RUNTIME
tunnel_access_PIF_of SET/REF/ RUNTIME
tunnel_transport_PIF_of SET/REF/ RUNTIME
ipv6_configuration_mode ENUM/ip_configuration_mode RUNTIME
IPv6 SET/STRING RUNTIME
ipv6_gateway STRING RUNTIME
primary_address_type STRING RUNTIME
managed BOOL CONSTRUCTOR
properties MAP/STRING/STRING RUNTIME
capabilities SET/STRING RUNTIME
igmp_snooping_status STRING RUNTIME
sriov_physical_PIF_of SET/REF/ RUNTIME
sriov_logical_PIF_of SET/REF/ RUNTIME
PCI REF/ RUNTIME
""", r"""
scan command async VOID host:REF/host
introduce command async REF/PIF host:REF/host MAC:STRING device:STRING='' managed:BOOL=True
forget command async VOID self:REF/PIF
plug operation async VOID self:REF/PIF
unplug operation async VOID self:REF/PIF
get_record query - RECORD/PIF self:REF/PIF
get_by_uuid query - REF/PIF uuid:STRING
get_all query - SET/REF/PIF
get_all_records query - MAP/REF/PIF/RECORD/PIF
get_all_records_where query - MAP/REF/PIF/RECORD/PIF expr:STRING
get_all_where query - SET/REF/PIF expr:STRING
get_uuid query - STRING self:REF/PIF
get_device query - STRING self:REF/PIF
get_network query - REF/network self:REF/PIF
get_host query - REF/host self:REF/PIF
get_MAC query - STRING self:REF/PIF
get_MTU query - INT self:REF/PIF
get_VLAN query - INT self:REF/PIF
get_physical query - BOOL self:REF/PIF
get_currently_attached query - BOOL self:REF/PIF
get_metrics query - REF/PIF_metrics self:REF/PIF
get_IP query - STRING self:REF/PIF
get_netmask query - STRING self:REF/PIF
get_other_config query - MAP/STRING/STRING self:REF/PIF
set_other_config command combinable VOID self:REF/PIF value:MAP/STRING/STRING
add_to_other_config command accessor,combinable VOID self:REF/PIF key:STRING value:STRING
remove_from_other_config command combinable VOID self:REF/PIF key:STRING
get_VLAN_master_of query - REF/VLAN self:REF/PIF
get_bond_slave_of query - REF/Bond self:REF/PIF
get_management query - BOOL self:REF/PIF
get_bond_master_of query - SET/REF/Bond self:REF/PIF
get_VLAN_slave_of query - SET/REF/VLAN self:REF/PIF
get_ip_configuration_mode query - ENUM/ip_configuration_mode self:REF/PIF
get_gateway query - STRING self:REF/PIF
get_DNS query - STRING self:REF/PIF
get_disallow_unplug query - BOOL self:REF/PIF
get_tunnel_access_PIF_of query - SET/REF/ self:REF/PIF
get_tunnel_transport_PIF_of query - SET/REF/ self:REF/PIF
get_ipv6_configuration_mode query - ENUM/ip_configuration_mode self:REF/PIF
get_IPv6 query - SET/STRING self:REF/PIF
get_ipv6_gateway query - STRING self:REF/PIF
get_primary_address_type query - STRING self:REF/PIF
get_managed query - BOOL self:REF/PIF
get_properties query - MAP/STRING/STRING self:REF/PIF
get_capabilities query - SET/STRING self:REF/PIF
get_igmp_snooping_status query - STRING self:REF/PIF
get_sriov_physical_PIF_of query - SET/REF/ self:REF/PIF
get_sriov_logical_PIF_of query - SET/REF/ self:REF/PIF
get_PCI query - REF/ self:REF/PIF
"""),
    'PIF_metrics': (True, r"""
uuid STRING RUNTIME
carrier BOOL RUNTIME
speed INT RUNTIME
duplex BOOL RUNTIME
last_updated DATETIME RUNTIME
other_config MAP/STRING/STRING RW
io_read_kbs FLOAT RUNTIME
io_write_kbs FLOAT RUNTIME
vendor_id STRING RUNTIME
vendor_name STRING RUNTIME
device_id STRING RUNTIME
device_name STRING RUNTIME
pci_bus_path STRING RUNTIME
""", r"""
get_record query - RECORD/PIF_metrics self:REF/PIF_metrics
get_by_uuid query - REF/PIF_metrics uuid:STRING
get_all query - SET/REF/PIF_metrics
get_all_records query - MAP/REF/PIF_metrics/RECORD/PIF_metrics
get_all_records_where query - MAP/REF/PIF_metrics/RECORD/PIF_metrics expr:STRING
get_all_where query - SET/REF/PIF_metrics expr:STRING
get_uuid query - STRING self:REF/PIF_metrics
get_carrier query - BOOL self:REF/PIF_metrics
get_speed query - INT self:REF/PIF_metrics
get_duplex query - BOOL self:REF/PIF_metrics
get_last_updated query - DATETIME self:REF/PIF_metrics
get_other_config query - MAP/STRING/STRING self:REF/PIF_metrics
set_other_config command combinable VOID self:REF/PIF_metrics value:MAP/STRING/STRING
add_to_other_config command accessor,combinable VOID self:REF/PIF_metrics key:STRING value:STRING
remove_from_other_config command combinable VOID self:REF/PIF_metrics key:STRING
get_io_read_kbs query - FLOAT self:REF/PIF_metrics
get_io_write_kbs query - FLOAT self:REF/PIF_metrics
get_vendor_id query - STRING self:REF/PIF_metrics
get_vendor_name query - STRING self:REF/PIF_metrics
get_device_id query - STRING self:REF/PIF_metrics
get_device_name query - STRING self:REF/PIF_metrics
get_pci_bus_path query - STRING self:REF/PIF_metrics
"""),
    'VM': (True, r"""
uuid STRING RUNTIME
power_state ENUM/vm_power_state CONSTRUCTOR
current_operations MAP/REF/task/ENUM/vm_operations RUNTIME
resident_on REF/host RUNTIME
scheduled_to_be_resident_on REF/host RUNTIME
suspend_VDI REF/VDI CONSTRUCTOR
domid INT RUNTIME
last_boot_CPU_flags MAP/STRING/STRING CONSTRUCTOR
is_control_domain BOOL RUNTIME
is_default_template BOOL RUNTIME
is_a_snapshot BOOL RUNTIME
snapshot_of REF/VM RUNTIME
snapshot_time DATETIME RUNTIME
snapshot_info MAP/STRING/STRING RUNTIME
snapshot_quiescence ENUM/quiescence RUNTIME
parent REF/VM RUNTIME
metrics REF/VM_metrics RUNTIME
guest_metrics REF/VM_guest_metrics RUNTIME
memory_target INT CONSTRUCTOR
memory_overcommit INT RUNTIME
consoles SET/REF/console RUNTIME
attached_PCIs SET/REF/PCI RUNTIME
VUSBs SET/REF/VUSB RUNTIME
groups SET/REF/VM_group RUNTIME
snapshot_schedule REF/VMSS RUNTIME
replicates STRING RUNTIME
restored_from STRING RUNTIME
catalog_image STRING RUNTIME
catalog_checksum STRING RUNTIME
awaits_manual_start BOOL RUNTIME
user_version INT RW
is_a_template BOOL RW
affinity REF/host RW
memory_static_max INT CONSTRUCTOR
memory_dynamic_max INT CONSTRUCTOR
memory_dynamic_min INT CONSTRUCTOR
memory_static_min INT CONSTRUCTOR
VCPUs_params MAP/STRING/STRING RW
VCPUs_max INT CONSTRUCTOR
VCPUs_at_startup INT CONSTRUCTOR
actions_after_shutdown ENUM/on_normal_exit RW
actions_after_reboot ENUM/on_normal_exit RW
actions_after_crash ENUM/on_crash_behaviour CONSTRUCTOR
PV_bootloader STRING RW
PV_kernel STRING RW
PV_ramdisk STRING RW
PV_args STRING RW
PV_bootloader_args STRING RW
PV_legacy_args STRING RW
HVM_boot_policy STRING CONSTRUCTOR
HVM_boot_params MAP/STRING/STRING RW
platform MAP/STRING/STRING RW
PCI_bus STRING RW
other_config MAP/STRING/STRING RW
recommendations STRING RW
name_label STRING RW
name_description STRING RW
suspend_SR REF/SR RW
ha_restart_priority STRING CONSTRUCTOR
ha_always_run BOOL CONSTRUCTOR
order INT CONSTRUCTOR
start_delay INT CONSTRUCTOR
shutdown_delay INT CONSTRUCTOR
xenstore_data MAP/STRING/STRING RW
blocked_operations MAP/ENUM/vm_operations/STRING RW
tags SET/STRING RW
actions_after_softreboot ENUM/on_softreboot_behavior RW
hardware_platform_version INT RW
HVM_shadow_multiplier FLOAT CONSTRUCTOR
has_vendor_device BOOL CONSTRUCTOR
domain_type ENUM/domain_type CONSTRUCTOR
NVRAM MAP/STRING/STRING CONSTRUCTOR
bios_strings MAP/STRING/STRING CONSTRUCTOR
generation_id STRING CONSTRUCTOR
quiesce BOOL RW
job MAP/STRING/STRING RUNTIME
working_snapshot MAP/STRING/STRING RUNTIME
held_replica MAP/STRING/STRING RUNTIME
staged_restore MAP/STRING/STRING RUNTIME
failover_request MAP/STRING/STRING RUNTIME
secureboot_certificates_state ENUM/secureboot_certificates_state RUNTIME
lost_disks MAP/STRING/STRING RUNTIME
domarch STRING RUNTIME
allowed_operations SET/ENUM/vm_operations RUNTIME
VBDs SET/REF/VBD RUNTIME
VTPMs SET/REF/VTPM RUNTIME
crash_dumps SET/REF/crashdump RUNTIME
memory_overhead INT RUNTIME
VIFs SET/REF/VIF RUNTIME
snapshots SET/REF/VM RUNTIME
replication MAP/STRING/STRING RUNTIME
site_replication MAP/STRING/STRING RUNTIME
children SET/REF/VM RUNTIME
is_vmss_snapshot BOOL RUNTIME
pending_changes MAP/STRING/STRING RUNTIME
requires_reboot BOOL RUNTIME
VGPUs SET/REF/ RUNTIME
transportable_snapshot_id STRING RUNTIME
snapshot_metadata STRING RUNTIME
blobs MAP/STRING/STRING RUNTIME
protection_policy REF/ CONSTRUCTOR
appliance REF/ CONSTRUCTOR
version INT CONSTRUCTOR
reference_label STRING CONSTRUCTOR
last_booted_record STRING CONSTRUCTOR
pending_guidances SET/STRING RUNTIME
pending_guidances_recommended SET/STRING RUNTIME
pending_guidances_full SET/STRING RUNTIME
""", r"""
get_boot_record query async RECORD/VM self:REF/VM
create command async REF/VM args:RECORD/VM
destroy command async VOID self:REF/VM
set_is_a_template command async,combinable VOID self:REF/VM value:BOOL
set_VCPUs_max command async,combinable VOID self:REF/VM value:INT
set_VCPUs_at_startup command async,combinable VOID self:REF/VM value:INT
set_actions_after_crash command async,combinable VOID self:REF/VM value:ENUM/on_crash_behaviour
update_allowed_operations command async VOID self:REF/VM
uninstall command async MAP/REF/VDI/REF/task self:REF/VM confirmed:MAP/REF/VM/SET/REF/VDI
get_uninstalled_objects query async MAP/REF/VM/SET/REF/VDI self:REF/VM
import_record command async REF/VM args:RECORD/VM VBDs:SET/RECORD/VBD VIFs:SET/RECORD/VIF networks:MAP/STRING/MAP/STRING/STRING pool_uuid:STRING='' mode:ENUM/import_mode='import' job_id:STRING=''
release_from_job command async VOID self:REF/VM
import_VIF command async REF/VIF vm:REF/VM device:STRING network:MAP/STRING/STRING disconnected:BOOL=False mac:STRING=''
start operation async VOID vm:REF/VM start_paused:BOOL force:BOOL
start_on operation async VOID vm:REF/VM host:REF/host start_paused:BOOL force:BOOL
clean_reboot operation async VOID vm:REF/VM
hard_reboot operation async VOID vm:REF/VM
pause operation async VOID vm:REF/VM
unpause operation async VOID vm:REF/VM
clean_shutdown operation async VOID vm:REF/VM
hard_shutdown operation async VOID vm:REF/VM
shutdown operation async VOID vm:REF/VM
set_VCPUs_number_live operation async,combinable VOID self:REF/VM nvcpu:INT
add_to_VCPUs_params_live operation async,combinable VOID self:REF/VM key:STRING value:STRING
send_sysrq operation async VOID vm:REF/VM key:STRING
send_trigger operation async VOID vm:REF/VM trigger:STRING
maximise_memory query async INT self:REF/VM total:INT approximate:BOOL
set_memory_dynamic_range operation async,combinable VOID self:REF/VM min:INT max:INT
set_memory_dynamic_max operation async,combinable VOID self:REF/VM value:INT
set_memory_dynamic_min operation async,combinable VOID self:REF/VM value:INT
set_memory_dynamic_max_live operation async,combinable VOID self:REF/VM max:INT
set_memory_dynamic_min_live operation async,combinable VOID self:REF/VM min:INT
set_memory_overcommit command async,combinable VOID self:REF/VM value:INT
set_memory_static_max command async,combinable VOID self:REF/VM value:INT
set_memory_static_min command async,combinable VOID self:REF/VM value:INT
set_memory_static_range command async,combinable VOID self:REF/VM min:INT max:INT
set_memory_limits command async,combinable VOID self:REF/VM static_min:INT static_max:INT dynamic_min:INT dynamic_max:INT
set_memory command async,combinable VOID self:REF/VM value:INT
resize operation async,combinable STRING self:REF/VM memory:INT vcpus:INT
cancel_pending_changes command async,combinable VOID self:REF/VM
pool_migrate operation async VOID vm:REF/VM host:REF/host options:MAP/STRING/STRING={}
get_migration_plan query async SET/MAP/STRING/STRING vm:REF/VM host:REF/host options:MAP/STRING/STRING={}
migrate_send operation async REF/VM vm:REF/VM dest:MAP/STRING/STRING live:BOOL vdi_map:MAP/REF/VDI/REF/SR={} vif_map:MAP/REF/VIF/REF/network={} options:MAP/STRING/STRING={} vgpu_map:MAP/REF//REF/={}
assert_can_migrate operation async VOID vm:REF/VM dest:MAP/STRING/STRING live:BOOL vdi_map:MAP/REF/VDI/REF/SR={} vif_map:MAP/REF/VIF/REF/network={} options:MAP/STRING/STRING={} vgpu_map:MAP/REF//REF/={}
abandon_migration command async VOID vm:REF/VM reason:STRING
power_state_reset command async VOID vm:REF/VM
set_NVRAM command async,combinable VOID self:REF/VM value:MAP/STRING/STRING
add_to_NVRAM command async,combinable VOID self:REF/VM key:STRING value:STRING
remove_from_NVRAM command async,combinable VOID self:REF/VM key:STRING
set_uefi_mode command async,combinable VOID self:REF/VM mode:ENUM/vm_uefi_mode
update_secureboot_certificates_on_boot command async VOID self:REF/VM mark:BOOL
set_bios_strings command async,combinable VOID self:REF/VM value:MAP/STRING/STRING
copy_bios_strings command async VOID vm:REF/VM host:REF/host
set_HVM_boot_policy command async,combinable VOID self:REF/VM value:STRING
set_domain_type command async,combinable VOID self:REF/VM value:ENUM/domain_type
set_has_vendor_device command async,combinable VOID self:REF/VM value:BOOL
set_HVM_shadow_multiplier command async,combinable VOID self:REF/VM value:FLOAT
suspend operation async VOID vm:REF/VM
resume operation async VOID vm:REF/VM start_paused:BOOL force:BOOL
resume_on operation async VOID vm:REF/VM host:REF/host start_paused:BOOL force:BOOL
assert_operation_valid query async VOID self:REF/VM op:ENUM/vm_operations
get_possible_hosts query async SET/REF/host vm:REF/VM
get_possible_SRs query async SET/REF/SR vm:REF/VM
assert_can_boot_here query async VOID self:REF/VM host:REF/host
assert_agile query async VOID self:REF/VM
get_secureboot_readiness query async STRING self:REF/VM
compute_memory_overhead query async INT vm:REF/VM
get_own_disks query async SET/REF/VDI self:REF/VM
get_latest_hardware_version query async STRING
clone operation async REF/VM vm:REF/VM new_name:STRING name_description:STRING=''
clone_live operation async REF/VM vm:REF/VM new_name:STRING name_description:STRING=''
copy operation async REF/VM vm:REF/VM new_name:STRING sr:REF/SR='OpaqueRef:NULL' name_description:STRING=''
provision operation async VOID vm:REF/VM
install shell async REF/VM template:REF/VM record:RECORD/VM disks:SET/MAP/STRING/STRING=() CDs:SET/REF/VDI=() VIFs:SET/MAP/STRING/STRING=() options:MAP/STRING/STRING={} cloud_init:MAP/STRING/STRING={} OVF_properties:MAP/STRING/STRING={}
add_disk shell async REF/VDI self:REF/VM SR:REF/SR virtual_size:INT name_label:STRING='' userdevice:STRING='' plug:BOOL=True force:BOOL=False
get_images shell async SET/MAP/STRING/STRING
download_image shell async REF/VM name:STRING SR:REF/SR='OpaqueRef:NULL' refresh:BOOL=False
snapshot operation async REF/VM vm:REF/VM new_name:STRING ignore_vdis:SET/REF/VDI=() ignore_vusbs:BOOL=False name_description:STRING=''
snapshot_with_quiesce command async REF/VM vm:REF/VM new_name:STRING
create_working_snapshot operation async REF/VM vm:REF/VM purpose:ENUM/snapshot_purpose target:STRING resumable:BOOL=False ignore_vdis:SET/REF/VDI=()
complete_working_snapshot command async VOID self:REF/VM
checkpoint operation async REF/VM vm:REF/VM new_name:STRING name_description:STRING=''
revert operation async VOID snapshot:REF/VM confirmed:SET/STRING=None
preview_revert query async SET/MAP/STRING/STRING snapshot:REF/VM
complete_conversion command async VOID self:REF/VM clones:SET/REF/VDI disk_type:STRING nic_type:STRING
plan_restore query async SET/MAP/STRING/STRING self:REF/VM disks:SET/MAP/STRING/STRING devices:SET/STRING=() sr:REF/SR='OpaqueRef:NULL'
stage_restore command async REF/VM self:REF/VM job_id:STRING restore_point:STRING devices:SET/STRING VBDs:SET/RECORD/VBD replaces:SET/REF/VDI NVRAM:MAP/STRING/STRING={} has_TPM:BOOL=False
get_staging_VMs query async SET/REF/VM self:REF/VM
preview_complete_restore query async SET/MAP/STRING/STRING staging:REF/VM
complete_restore operation async REF/VM staging:REF/VM confirmed:SET/STRING=None force:BOOL=False
accept_disk_loss command async VOID self:REF/VM userdevices:SET/STRING
cancel_departure command async VOID vm:REF/VM
add_replica command async,combinable REF/VM snapshot:REF/VM new_name:STRING disks:MAP/REF/VDI/REF/VDI
fail_over command async VOID self:REF/VM
replicate command async,combinable VOID self:REF/VM host:REF/host sr:REF/SR='OpaqueRef:NULL' every:INT=-2147483648 max_loss:INT=-2147483648
stop_replication command async VOID self:REF/VM delete_replica:BOOL=False
replicate_to_pool command async,combinable VOID self:REF/VM site:STRING every:INT=-2147483648 keep:SET/INT=()
report_site_replica command async VOID self:REF/VM missing:STRING='' progress:STRING='' snapshot_time:DATETIME='19700101T00:00:00Z' size:INT=0 halted_incarnation:INT=-1
switch_over command async VOID self:REF/VM is_running_remotely:BOOL=False
request_failover command async VOID self:REF/VM action:STRING restore_point:STRING=''
prepare_replica command async VOID uuid:STRING args:RECORD/VM source:STRING takes_over:BOOL=False
set_replica_disks operation async,combinable VOID self:REF/VM disks:MAP/STRING/MAP/STRING/STRING
set_resume_point command async,combinable VOID self:REF/VM userdevice:STRING base:STRING base_name:STRING='' partial_disk:STRING='' offset:INT=0
get_resume_points query async MAP/STRING/MAP/STRING/STRING self:REF/VM
complete_replica operation async REF/VM self:REF/VM copied:STRING snapshot_time:DATETIME quiescence:ENUM/quiescence='unknown'
convert_to_replica command async VOID self:REF/VM
retain_replica command async VOID self:REF/VM seconds:INT
clone_replica operation async REF/VM self:REF/VM new_name:STRING
promote_replica command async VOID self:REF/VM
fail_over_site operation async VOID self:REF/VM is_planned:BOOL
get_all_protection_statuses query async SET/MAP/STRING/STRING
get_protections query async MAP/REF/VM/SET/STRING vms:SET/REF/VM=()
set_is_default_template command async,combinable VOID vm:REF/VM value:BOOL
get_console_log shell - STRING self:REF/VM
accept_older_tpm command async VOID vm:REF/VM
get_data_sources shell async SET/RECORD/data_source self:REF/VM
query_data_source shell async FLOAT self:REF/VM data_source:STRING
set_ha_restart_priority command async,combinable VOID self:REF/VM value:STRING
set_ha_always_run command async,combinable VOID self:REF/VM value:BOOL
set_order command async,combinable VOID self:REF/VM value:INT
set_start_delay command async,combinable VOID self:REF/VM value:INT
set_shutdown_delay command async,combinable VOID self:REF/VM value:INT
get_allowed_VIF_devices query async SET/STRING vm:REF/VM
get_allowed_VBD_devices query async SET/STRING vm:REF/VM
set_groups command async,combinable VOID self:REF/VM value:SET/REF/VM_group
get_filter_status shell async MAP/STRING/MAP/STRING/STRING self:REF/VM
set_snapshot_schedule command async,combinable VOID self:REF/VM value:REF/VMSS
preview_replicate_to_pool query async MAP/STRING/INT self:REF/VM site:STRING every:INT=-2147483648 keep:SET/INT=()
get_record query - RECORD/VM self:REF/VM
get_by_uuid query - REF/VM uuid:STRING
get_by_name_label query - SET/REF/VM label:STRING
get_all query - SET/REF/VM
get_all_records query - MAP/REF/VM/RECORD/VM
get_all_records_where query - MAP/REF/VM/RECORD/VM expr:STRING
get_all_where query - SET/REF/VM expr:STRING
get_uuid query - STRING self:REF/VM
get_power_state query - ENUM/vm_power_state self:REF/VM
get_current_operations query - MAP/REF/task/ENUM/vm_operations self:REF/VM
get_resident_on query - REF/host self:REF/VM
get_scheduled_to_be_resident_on query - REF/host self:REF/VM
get_suspend_VDI query - REF/VDI self:REF/VM
get_domid query - INT self:REF/VM
get_last_boot_CPU_flags query - MAP/STRING/STRING self:REF/VM
get_is_control_domain query - BOOL self:REF/VM
get_is_default_template query - BOOL self:REF/VM
get_is_a_snapshot query - BOOL self:REF/VM
get_snapshot_of query - REF/VM self:REF/VM
get_snapshot_time query - DATETIME self:REF/VM
get_snapshot_info query - MAP/STRING/STRING self:REF/VM
get_snapshot_quiescence query - ENUM/quiescence self:REF/VM
get_parent query - REF/VM self:REF/VM
get_metrics query - REF/VM_metrics self:REF/VM
get_guest_metrics query - REF/VM_guest_metrics self:REF/VM
get_memory_target query - INT self:REF/VM
get_memory_overcommit query - INT self:REF/VM
get_consoles query - SET/REF/console self:REF/VM
get_attached_PCIs query - SET/REF/PCI self:REF/VM
get_VUSBs query - SET/REF/VUSB self:REF/VM
get_groups query - SET/REF/VM_group self:REF/VM
get_snapshot_schedule query - REF/VMSS self:REF/VM
get_replicates query - STRING self:REF/VM
get_restored_from query - STRING self:REF/VM
get_catalog_image query - STRING self:REF/VM
get_catalog_checksum query - STRING self:REF/VM
get_awaits_manual_start query - BOOL self:REF/VM
get_user_version query - INT self:REF/VM
set_user_version command combinable VOID self:REF/VM value:INT
get_is_a_template query - BOOL self:REF/VM
get_affinity query - REF/host self:REF/VM
set_affinity command combinable VOID self:REF/VM value:REF/host
get_memory_static_max query - INT self:REF/VM
get_memory_dynamic_max query - INT self:REF/VM
get_memory_dynamic_min query - INT self:REF/VM
get_memory_static_min query - INT self:REF/VM
get_VCPUs_params query - MAP/STRING/STRING self:REF/VM
set_VCPUs_params command combinable VOID self:REF/VM value:MAP/STRING/STRING
add_to_VCPUs_params command accessor,combinable VOID self:REF/VM key:STRING value:STRING
remove_from_VCPUs_params command combinable VOID self:REF/VM key:STRING
get_VCPUs_max query - INT self:REF/VM
get_VCPUs_at_startup query - INT self:REF/VM
get_actions_after_shutdown query - ENUM/on_normal_exit self:REF/VM
set_actions_after_shutdown command combinable VOID self:REF/VM value:ENUM/on_normal_exit
get_actions_after_reboot query - ENUM/on_normal_exit self:REF/VM
set_actions_after_reboot command combinable VOID self:REF/VM value:ENUM/on_normal_exit
get_actions_after_crash query - ENUM/on_crash_behaviour self:REF/VM
get_PV_bootloader query - STRING self:REF/VM
set_PV_bootloader command combinable VOID self:REF/VM value:STRING
get_PV_kernel query - STRING self:REF/VM
set_PV_kernel command combinable VOID self:REF/VM value:STRING
get_PV_ramdisk query - STRING self:REF/VM
set_PV_ramdisk command combinable VOID self:REF/VM value:STRING
get_PV_args query - STRING self:REF/VM
set_PV_args command combinable VOID self:REF/VM value:STRING
get_PV_bootloader_args query - STRING self:REF/VM
set_PV_bootloader_args command combinable VOID self:REF/VM value:STRING
get_PV_legacy_args query - STRING self:REF/VM
set_PV_legacy_args command combinable VOID self:REF/VM value:STRING
get_HVM_boot_policy query - STRING self:REF/VM
get_HVM_boot_params query - MAP/STRING/STRING self:REF/VM
set_HVM_boot_params command combinable VOID self:REF/VM value:MAP/STRING/STRING
add_to_HVM_boot_params command accessor,combinable VOID self:REF/VM key:STRING value:STRING
remove_from_HVM_boot_params command combinable VOID self:REF/VM key:STRING
get_platform query - MAP/STRING/STRING self:REF/VM
set_platform command combinable VOID self:REF/VM value:MAP/STRING/STRING
add_to_platform command accessor,combinable VOID self:REF/VM key:STRING value:STRING
remove_from_platform command combinable VOID self:REF/VM key:STRING
get_PCI_bus query - STRING self:REF/VM
set_PCI_bus command combinable VOID self:REF/VM value:STRING
get_other_config query - MAP/STRING/STRING self:REF/VM
set_other_config command combinable VOID self:REF/VM value:MAP/STRING/STRING
add_to_other_config command accessor,combinable VOID self:REF/VM key:STRING value:STRING
remove_from_other_config command combinable VOID self:REF/VM key:STRING
get_recommendations query - STRING self:REF/VM
set_recommendations command combinable VOID self:REF/VM value:STRING
get_name_label query - STRING self:REF/VM
set_name_label command combinable VOID self:REF/VM value:STRING
get_name_description query - STRING self:REF/VM
set_name_description command combinable VOID self:REF/VM value:STRING
get_suspend_SR query - REF/SR self:REF/VM
set_suspend_SR command combinable VOID self:REF/VM value:REF/SR
get_ha_restart_priority query - STRING self:REF/VM
get_ha_always_run query - BOOL self:REF/VM
get_order query - INT self:REF/VM
get_start_delay query - INT self:REF/VM
get_shutdown_delay query - INT self:REF/VM
get_xenstore_data query - MAP/STRING/STRING self:REF/VM
set_xenstore_data command combinable VOID self:REF/VM value:MAP/STRING/STRING
add_to_xenstore_data command accessor,combinable VOID self:REF/VM key:STRING value:STRING
remove_from_xenstore_data command combinable VOID self:REF/VM key:STRING
get_blocked_operations query - MAP/ENUM/vm_operations/STRING self:REF/VM
set_blocked_operations command combinable VOID self:REF/VM value:MAP/ENUM/vm_operations/STRING
add_to_blocked_operations command accessor,combinable VOID self:REF/VM key:ENUM/vm_operations value:STRING
remove_from_blocked_operations command combinable VOID self:REF/VM key:ENUM/vm_operations
get_tags query - SET/STRING self:REF/VM
set_tags command combinable VOID self:REF/VM value:SET/STRING
add_tags command combinable VOID self:REF/VM value:STRING
remove_tags command combinable VOID self:REF/VM value:STRING
get_actions_after_softreboot query - ENUM/on_softreboot_behavior self:REF/VM
set_actions_after_softreboot command combinable VOID self:REF/VM value:ENUM/on_softreboot_behavior
get_hardware_platform_version query - INT self:REF/VM
set_hardware_platform_version command combinable VOID self:REF/VM value:INT
get_HVM_shadow_multiplier query - FLOAT self:REF/VM
get_has_vendor_device query - BOOL self:REF/VM
get_domain_type query - ENUM/domain_type self:REF/VM
get_NVRAM query - MAP/STRING/STRING self:REF/VM
get_bios_strings query - MAP/STRING/STRING self:REF/VM
get_generation_id query - STRING self:REF/VM
get_quiesce query - BOOL self:REF/VM
set_quiesce command combinable VOID self:REF/VM value:BOOL
get_job query - MAP/STRING/STRING self:REF/VM
get_working_snapshot query - MAP/STRING/STRING self:REF/VM
get_held_replica query - MAP/STRING/STRING self:REF/VM
get_staged_restore query - MAP/STRING/STRING self:REF/VM
get_failover_request query - MAP/STRING/STRING self:REF/VM
get_secureboot_certificates_state query - ENUM/secureboot_certificates_state self:REF/VM
get_lost_disks query - MAP/STRING/STRING self:REF/VM
get_domarch query - STRING self:REF/VM
get_allowed_operations query - SET/ENUM/vm_operations self:REF/VM
get_VBDs query - SET/REF/VBD self:REF/VM
get_VTPMs query - SET/REF/VTPM self:REF/VM
get_crash_dumps query - SET/REF/crashdump self:REF/VM
get_memory_overhead query - INT self:REF/VM
get_VIFs query - SET/REF/VIF self:REF/VM
get_snapshots query - SET/REF/VM self:REF/VM
get_replication query - MAP/STRING/STRING self:REF/VM
get_site_replication query - MAP/STRING/STRING self:REF/VM
get_children query - SET/REF/VM self:REF/VM
get_is_vmss_snapshot query - BOOL self:REF/VM
get_pending_changes query - MAP/STRING/STRING self:REF/VM
get_requires_reboot query - BOOL self:REF/VM
get_VGPUs query - SET/REF/ self:REF/VM
get_transportable_snapshot_id query - STRING self:REF/VM
get_snapshot_metadata query - STRING self:REF/VM
get_blobs query - MAP/STRING/STRING self:REF/VM
get_protection_policy query - REF/ self:REF/VM
get_appliance query - REF/ self:REF/VM
get_version query - INT self:REF/VM
get_reference_label query - STRING self:REF/VM
get_last_booted_record query - STRING self:REF/VM
get_pending_guidances query - SET/STRING self:REF/VM
get_pending_guidances_recommended query - SET/STRING self:REF/VM
get_pending_guidances_full query - SET/STRING self:REF/VM
"""),
    'VM_metrics': (True, r"""
uuid STRING RUNTIME
memory_actual INT RUNTIME
VCPUs_number INT RUNTIME
start_time DATETIME RUNTIME
install_time DATETIME RUNTIME
last_updated DATETIME RUNTIME
other_config MAP/STRING/STRING RW
hvm BOOL RUNTIME
nested_virt BOOL RUNTIME
nomigrate BOOL RUNTIME
current_domain_type ENUM/domain_type RUNTIME
VCPUs_CPU MAP/INT/INT RUNTIME
VCPUs_params MAP/STRING/STRING RUNTIME
VCPUs_flags MAP/INT/SET/STRING RUNTIME
VCPUs_utilisation MAP/INT/FLOAT RUNTIME
state SET/STRING RUNTIME
""", r"""
get_record query - RECORD/VM_metrics self:REF/VM_metrics
get_by_uuid query - REF/VM_metrics uuid:STRING
get_all query - SET/REF/VM_metrics
get_all_records query - MAP/REF/VM_metrics/RECORD/VM_metrics
get_all_records_where query - MAP/REF/VM_metrics/RECORD/VM_metrics expr:STRING
get_all_where query - SET/REF/VM_metrics expr:STRING
get_uuid query - STRING self:REF/VM_metrics
get_memory_actual query - INT self:REF/VM_metrics
get_VCPUs_number query - INT self:REF/VM_metrics
get_start_time query - DATETIME self:REF/VM_metrics
get_install_time query - DATETIME self:REF/VM_metrics
get_last_updated query - DATETIME self:REF/VM_metrics
get_other_config query - MAP/STRING/STRING self:REF/VM_metrics
set_other_config command combinable VOID self:REF/VM_metrics value:MAP/STRING/STRING
add_to_other_config command accessor,combinable VOID self:REF/VM_metrics key:STRING value:STRING
remove_from_other_config command combinable VOID self:REF/VM_metrics key:STRING
get_hvm query - BOOL self:REF/VM_metrics
get_nested_virt query - BOOL self:REF/VM_metrics
get_nomigrate query - BOOL self:REF/VM_metrics
get_current_domain_type query - ENUM/domain_type self:REF/VM_metrics
get_VCPUs_CPU query - MAP/INT/INT self:REF/VM_metrics
get_VCPUs_params query - MAP/STRING/STRING self:REF/VM_metrics
get_VCPUs_flags query - MAP/INT/SET/STRING self:REF/VM_metrics
get_VCPUs_utilisation query - MAP/INT/FLOAT self:REF/VM_metrics
get_state query - SET/STRING self:REF/VM_metrics
"""),
    'VM_guest_metrics': (True, r"""
uuid STRING RUNTIME
os_version MAP/STRING/STRING RUNTIME
PV_drivers_version MAP/STRING/STRING RUNTIME
PV_drivers_up_to_date BOOL RUNTIME
networks MAP/STRING/STRING RUNTIME
other MAP/STRING/STRING RUNTIME
last_updated DATETIME RUNTIME
other_config MAP/STRING/STRING RW
live BOOL RUNTIME
can_use_hotplug_vbd ENUM/tristate_type RUNTIME
can_use_hotplug_vif ENUM/tristate_type RUNTIME
PV_drivers_detected BOOL RUNTIME
memory MAP/STRING/STRING RUNTIME
disks MAP/STRING/STRING RUNTIME
""", r"""
get_record query - RECORD/VM_guest_metrics self:REF/VM_guest_metrics
get_by_uuid query - REF/VM_guest_metrics uuid:STRING
get_all query - SET/REF/VM_guest_metrics
get_all_records query - MAP/REF/VM_guest_metrics/RECORD/VM_guest_metrics
get_all_records_where query - MAP/REF/VM_guest_metrics/RECORD/VM_guest_metrics expr:STRING
get_all_where query - SET/REF/VM_guest_metrics expr:STRING
get_uuid query - STRING self:REF/VM_guest_metrics
get_os_version query - MAP/STRING/STRING self:REF/VM_guest_metrics
get_PV_drivers_version query - MAP/STRING/STRING self:REF/VM_guest_metrics
get_PV_drivers_up_to_date query - BOOL self:REF/VM_guest_metrics
get_networks query - MAP/STRING/STRING self:REF/VM_guest_metrics
get_other query - MAP/STRING/STRING self:REF/VM_guest_metrics
get_last_updated query - DATETIME self:REF/VM_guest_metrics
get_other_config query - MAP/STRING/STRING self:REF/VM_guest_metrics
set_other_config command combinable VOID self:REF/VM_guest_metrics value:MAP/STRING/STRING
add_to_other_config command accessor,combinable VOID self:REF/VM_guest_metrics key:STRING value:STRING
remove_from_other_config command combinable VOID self:REF/VM_guest_metrics key:STRING
get_live query - BOOL self:REF/VM_guest_metrics
get_can_use_hotplug_vbd query - ENUM/tristate_type self:REF/VM_guest_metrics
get_can_use_hotplug_vif query - ENUM/tristate_type self:REF/VM_guest_metrics
get_PV_drivers_detected query - BOOL self:REF/VM_guest_metrics
get_memory query - MAP/STRING/STRING self:REF/VM_guest_metrics
get_disks query - MAP/STRING/STRING self:REF/VM_guest_metrics
"""),
    'message': (True, r"""
uuid STRING RUNTIME
name STRING RUNTIME
priority INT RUNTIME
cls ENUM/cls RUNTIME
obj_uuid STRING RUNTIME
timestamp DATETIME RUNTIME
body STRING RUNTIME
about STRING RUNTIME
status ENUM/alert_status RUNTIME
resolved_at DATETIME RUNTIME
""", r"""
create command async REF/message name:STRING priority:INT cls:ENUM/cls obj_uuid:STRING body:STRING about:STRING=''
resolve command async VOID name:STRING obj_uuid:STRING about:STRING=''
destroy command async VOID self:REF/message
destroy_many command async VOID messages:SET/REF/message
get query async MAP/REF/message/RECORD/message cls:ENUM/cls obj_uuid:STRING since:DATETIME
get_since query async MAP/REF/message/RECORD/message since:DATETIME
get_record query - RECORD/message self:REF/message
get_by_uuid query - REF/message uuid:STRING
get_all query - SET/REF/message
get_all_records query - MAP/REF/message/RECORD/message
get_all_records_where query - MAP/REF/message/RECORD/message expr:STRING
get_all_where query - SET/REF/message expr:STRING
get_uuid query - STRING self:REF/message
get_name query - STRING self:REF/message
get_priority query - INT self:REF/message
get_cls query - ENUM/cls self:REF/message
get_obj_uuid query - STRING self:REF/message
get_timestamp query - DATETIME self:REF/message
get_body query - STRING self:REF/message
get_about query - STRING self:REF/message
get_status query - ENUM/alert_status self:REF/message
get_resolved_at query - DATETIME self:REF/message
"""),
    'VM_group': (True, r"""
uuid STRING RUNTIME
name_label STRING RW
name_description STRING RW
placement ENUM/placement_policy CONSTRUCTOR
VMs SET/REF/VM RUNTIME
""", r"""
create command async REF/VM_group args:RECORD/VM_group
destroy command async VOID self:REF/VM_group
get_record query - RECORD/VM_group self:REF/VM_group
get_by_uuid query - REF/VM_group uuid:STRING
get_by_name_label query - SET/REF/VM_group label:STRING
get_all query - SET/REF/VM_group
get_all_records query - MAP/REF/VM_group/RECORD/VM_group
get_all_records_where query - MAP/REF/VM_group/RECORD/VM_group expr:STRING
get_all_where query - SET/REF/VM_group expr:STRING
get_uuid query - STRING self:REF/VM_group
get_name_label query - STRING self:REF/VM_group
set_name_label command combinable VOID self:REF/VM_group value:STRING
get_name_description query - STRING self:REF/VM_group
set_name_description command combinable VOID self:REF/VM_group value:STRING
get_placement query - ENUM/placement_policy self:REF/VM_group
get_VMs query - SET/REF/VM self:REF/VM_group
"""),
    'VMSS': (True, r"""
uuid STRING RUNTIME
last_run_time DATETIME RUNTIME
type ENUM/vmss_type CONSTRUCTOR
frequency ENUM/vmss_frequency CONSTRUCTOR
name_label STRING RW
name_description STRING RW
enabled BOOL RW
retained_snapshots INT CONSTRUCTOR
schedule MAP/STRING/STRING CONSTRUCTOR
time_zone STRING RUNTIME
VMs SET/REF/VM RUNTIME
""", r"""
create command async,combinable REF/VMSS args:RECORD/VMSS
destroy command async VOID self:REF/VMSS release_VMs:BOOL=False
snapshot_now operation async STRING vmss:REF/VMSS
set_enabled command async,combinable VOID self:REF/VMSS value:BOOL
set_frequency command async,combinable VOID self:REF/VMSS value:ENUM/vmss_frequency
set_schedule command async,combinable VOID self:REF/VMSS value:MAP/STRING/STRING
set_time_zone command async,combinable VOID self:REF/VMSS value:STRING
add_to_schedule command async,combinable VOID self:REF/VMSS key:STRING value:STRING
remove_from_schedule command async,combinable VOID self:REF/VMSS key:STRING
set_retained_snapshots command async,combinable VOID self:REF/VMSS value:INT
set_type command async,combinable VOID self:REF/VMSS value:ENUM/vmss_type
preview_set_retained_snapshots query async MAP/STRING/INT self:REF/VMSS value:INT
get_record query - RECORD/VMSS self:REF/VMSS
get_by_uuid query - REF/VMSS uuid:STRING
get_by_name_label query - SET/REF/VMSS label:STRING
get_all query - SET/REF/VMSS
get_all_records query - MAP/REF/VMSS/RECORD/VMSS
get_all_records_where query - MAP/REF/VMSS/RECORD/VMSS expr:STRING
get_all_where query - SET/REF/VMSS expr:STRING
get_uuid query - STRING self:REF/VMSS
get_last_run_time query - DATETIME self:REF/VMSS
get_type query - ENUM/vmss_type self:REF/VMSS
get_frequency query - ENUM/vmss_frequency self:REF/VMSS
get_name_label query - STRING self:REF/VMSS
set_name_label command combinable VOID self:REF/VMSS value:STRING
get_name_description query - STRING self:REF/VMSS
set_name_description command combinable VOID self:REF/VMSS value:STRING
get_enabled query - BOOL self:REF/VMSS
get_retained_snapshots query - INT self:REF/VMSS
get_schedule query - MAP/STRING/STRING self:REF/VMSS
get_time_zone query - STRING self:REF/VMSS
get_VMs query - SET/REF/VM self:REF/VMSS
"""),
    'VM_backup': (True, r"""
uuid STRING RUNTIME
VM_uuid STRING RUNTIME
schedule STRING RUNTIME
name_label STRING RUNTIME
backups MAP/STRING/ENUM/backup_state RUNTIME
details MAP/STRING/MAP/STRING/STRING RUNTIME
scrubbed DATETIME RUNTIME
scrub_due DATETIME RUNTIME
VM_destroyed BOOL RUNTIME
""", r"""
run operation async VOID VMs:SET/REF/VM schedule:STRING=''
get_destinations query async MAP/STRING/SET/REF/VM VMs:SET/REF/VM
get_restore_tasks query async SET/REF/task VM_uuid:STRING
restore operation async REF/VM self:REF/VM_backup restore_point:STRING='' new_name:STRING='' sr:REF/SR='OpaqueRef:NULL' network:REF/network='OpaqueRef:NULL' force:BOOL=False disconnected:BOOL=False
verify operation async VOID self:REF/VM_backup restore_point:STRING=''
get_by_VM_uuid query async SET/REF/VM_backup VM_uuid:STRING
get_candidates query async SET/MAP/STRING/STRING VM_uuid:STRING
read_files operation async VOID self:REF/VM_backup restore_point:STRING path:STRING download:BOOL
pin operation async VOID self:REF/VM_backup restore_point:STRING
unpin operation async VOID self:REF/VM_backup restore_point:STRING
delete operation async VOID self:REF/VM_backup restore_points:SET/STRING
scrub operation async VOID schedule:STRING='' VM_uuids:SET/STRING=()
scan operation async VOID schedule:STRING='' VM_uuids:SET/STRING=()
take_over operation async VOID schedule:STRING=''
back_up_pool operation async VOID schedule:STRING=''
check_target operation async STRING target:STRING schedule:STRING='' allow_read_only:BOOL=False
report_scrub command async VOID uuid:STRING schedule:STRING=''
introduce command async VOID uuid:STRING name_label:STRING backups:MAP/STRING/ENUM/backup_state schedule:STRING='' details:MAP/STRING/MAP/STRING/STRING={}
set_store command async,combinable VOID schedule:STRING store:STRING
get_scheduled_VMs query async SET/REF/VM schedule:STRING='' selection:MAP/STRING/STRING={}
preview_restore_in_place query async SET/MAP/STRING/STRING self:REF/VM_backup restore_point:STRING devices:SET/STRING=()
restore_in_place operation async REF/VM self:REF/VM_backup restore_point:STRING devices:SET/STRING=() sr:REF/SR='OpaqueRef:NULL'
report_pool_backup command async VOID schedule:STRING key_id:STRING
preview_take_over query async MAP/STRING/INT schedule:STRING=''
get_record query - RECORD/VM_backup self:REF/VM_backup
get_by_uuid query - REF/VM_backup uuid:STRING
get_by_name_label query - SET/REF/VM_backup label:STRING
get_all query - SET/REF/VM_backup
get_all_records query - MAP/REF/VM_backup/RECORD/VM_backup
get_all_records_where query - MAP/REF/VM_backup/RECORD/VM_backup expr:STRING
get_all_where query - SET/REF/VM_backup expr:STRING
get_uuid query - STRING self:REF/VM_backup
get_VM_uuid query - STRING self:REF/VM_backup
get_schedule query - STRING self:REF/VM_backup
get_name_label query - STRING self:REF/VM_backup
get_backups query - MAP/STRING/ENUM/backup_state self:REF/VM_backup
get_details query - MAP/STRING/MAP/STRING/STRING self:REF/VM_backup
get_scrubbed query - DATETIME self:REF/VM_backup
get_scrub_due query - DATETIME self:REF/VM_backup
get_VM_destroyed query - BOOL self:REF/VM_backup
"""),
    'VTPM': (True, r"""
uuid STRING RUNTIME
VM REF/VM CONSTRUCTOR
is_unique BOOL CONSTRUCTOR
allowed_operations SET/ENUM/vtpm_operations RUNTIME
current_operations MAP/STRING/ENUM/vtpm_operations RUNTIME
backend REF/VM RUNTIME
persistence_backend ENUM/persistence_backend RUNTIME
is_protected BOOL RUNTIME
""", r"""
create command async REF/VTPM vM:REF/VM is_unique:BOOL=False
destroy command async VOID self:REF/VTPM
get_contents shell - STRING self:REF/VTPM
set_contents shell - VOID self:REF/VTPM contents:STRING
get_record query - RECORD/VTPM self:REF/VTPM
get_by_uuid query - REF/VTPM uuid:STRING
get_all query - SET/REF/VTPM
get_all_records query - MAP/REF/VTPM/RECORD/VTPM
get_all_records_where query - MAP/REF/VTPM/RECORD/VTPM expr:STRING
get_all_where query - SET/REF/VTPM expr:STRING
get_uuid query - STRING self:REF/VTPM
get_VM query - REF/VM self:REF/VTPM
get_is_unique query - BOOL self:REF/VTPM
get_allowed_operations query - SET/ENUM/vtpm_operations self:REF/VTPM
get_current_operations query - MAP/STRING/ENUM/vtpm_operations self:REF/VTPM
get_backend query - REF/VM self:REF/VTPM
get_persistence_backend query - ENUM/persistence_backend self:REF/VTPM
get_is_protected query - BOOL self:REF/VTPM
"""),
    'PCI': (True, r"""
uuid STRING RUNTIME
host REF/host RUNTIME
dependencies SET/REF/PCI RUNTIME
is_present BOOL RUNTIME
passthrough_enabled BOOL RUNTIME
PCI_group REF/PCI_group RUNTIME
attached_VMs SET/REF/VM RUNTIME
other_config MAP/STRING/STRING RW
pci_id STRING RUNTIME
class_id STRING RUNTIME
class_name STRING RUNTIME
vendor_id STRING RUNTIME
vendor_name STRING RUNTIME
device_id STRING RUNTIME
device_name STRING RUNTIME
driver_name STRING RUNTIME
serial STRING RUNTIME
iommu_group INT RUNTIME
physical_function_id STRING RUNTIME
obstacle STRING RUNTIME
obstacle_address STRING RUNTIME
obstacle_user STRING RUNTIME
subsystem_vendor_name STRING RUNTIME
subsystem_device_name STRING RUNTIME
""", r"""
disable_dom0_access command async ENUM/pci_dom0_access self:REF/PCI
enable_dom0_access command async ENUM/pci_dom0_access self:REF/PCI
get_dom0_access_status query async ENUM/pci_dom0_access self:REF/PCI
set_PCI_group command async,combinable VOID self:REF/PCI value:REF/PCI_group
get_record query - RECORD/PCI self:REF/PCI
get_by_uuid query - REF/PCI uuid:STRING
get_all query - SET/REF/PCI
get_all_records query - MAP/REF/PCI/RECORD/PCI
get_all_records_where query - MAP/REF/PCI/RECORD/PCI expr:STRING
get_all_where query - SET/REF/PCI expr:STRING
get_uuid query - STRING self:REF/PCI
get_host query - REF/host self:REF/PCI
get_dependencies query - SET/REF/PCI self:REF/PCI
get_is_present query - BOOL self:REF/PCI
get_passthrough_enabled query - BOOL self:REF/PCI
get_PCI_group query - REF/PCI_group self:REF/PCI
get_attached_VMs query - SET/REF/VM self:REF/PCI
get_other_config query - MAP/STRING/STRING self:REF/PCI
set_other_config command combinable VOID self:REF/PCI value:MAP/STRING/STRING
add_to_other_config command accessor,combinable VOID self:REF/PCI key:STRING value:STRING
remove_from_other_config command combinable VOID self:REF/PCI key:STRING
get_pci_id query - STRING self:REF/PCI
get_class_id query - STRING self:REF/PCI
get_class_name query - STRING self:REF/PCI
get_vendor_id query - STRING self:REF/PCI
get_vendor_name query - STRING self:REF/PCI
get_device_id query - STRING self:REF/PCI
get_device_name query - STRING self:REF/PCI
get_driver_name query - STRING self:REF/PCI
get_serial query - STRING self:REF/PCI
get_iommu_group query - INT self:REF/PCI
get_physical_function_id query - STRING self:REF/PCI
get_obstacle query - STRING self:REF/PCI
get_obstacle_address query - STRING self:REF/PCI
get_obstacle_user query - STRING self:REF/PCI
get_subsystem_vendor_name query - STRING self:REF/PCI
get_subsystem_device_name query - STRING self:REF/PCI
"""),
    'PCI_group': (True, r"""
uuid STRING RUNTIME
name_label STRING RW
name_description STRING RW
PCIs SET/REF/PCI RUNTIME
""", r"""
create command async REF/PCI_group args:RECORD/PCI_group
destroy command async VOID self:REF/PCI_group
get_record query - RECORD/PCI_group self:REF/PCI_group
get_by_uuid query - REF/PCI_group uuid:STRING
get_by_name_label query - SET/REF/PCI_group label:STRING
get_all query - SET/REF/PCI_group
get_all_records query - MAP/REF/PCI_group/RECORD/PCI_group
get_all_records_where query - MAP/REF/PCI_group/RECORD/PCI_group expr:STRING
get_all_where query - SET/REF/PCI_group expr:STRING
get_uuid query - STRING self:REF/PCI_group
get_name_label query - STRING self:REF/PCI_group
set_name_label command combinable VOID self:REF/PCI_group value:STRING
get_name_description query - STRING self:REF/PCI_group
set_name_description command combinable VOID self:REF/PCI_group value:STRING
get_PCIs query - SET/REF/PCI self:REF/PCI_group
"""),
    'PUSB': (True, r"""
uuid STRING RUNTIME
host REF/host RUNTIME
USB_group REF/USB_group RUNTIME
path STRING RUNTIME
vendor_id STRING RUNTIME
product_id STRING RUNTIME
vendor_desc STRING RUNTIME
product_desc STRING RUNTIME
serial STRING RUNTIME
version STRING RUNTIME
description STRING RUNTIME
speed FLOAT RUNTIME
passthrough_enabled BOOL RUNTIME
other_config MAP/STRING/STRING RW
""", r"""
scan command async VOID host:REF/host
set_passthrough_enabled command async,combinable VOID self:REF/PUSB value:BOOL
get_record query - RECORD/PUSB self:REF/PUSB
get_by_uuid query - REF/PUSB uuid:STRING
get_all query - SET/REF/PUSB
get_all_records query - MAP/REF/PUSB/RECORD/PUSB
get_all_records_where query - MAP/REF/PUSB/RECORD/PUSB expr:STRING
get_all_where query - SET/REF/PUSB expr:STRING
get_uuid query - STRING self:REF/PUSB
get_host query - REF/host self:REF/PUSB
get_USB_group query - REF/USB_group self:REF/PUSB
get_path query - STRING self:REF/PUSB
get_vendor_id query - STRING self:REF/PUSB
get_product_id query - STRING self:REF/PUSB
get_vendor_desc query - STRING self:REF/PUSB
get_product_desc query - STRING self:REF/PUSB
get_serial query - STRING self:REF/PUSB
get_version query - STRING self:REF/PUSB
get_description query - STRING self:REF/PUSB
get_speed query - FLOAT self:REF/PUSB
get_passthrough_enabled query - BOOL self:REF/PUSB
get_other_config query - MAP/STRING/STRING self:REF/PUSB
set_other_config command combinable VOID self:REF/PUSB value:MAP/STRING/STRING
add_to_other_config command accessor,combinable VOID self:REF/PUSB key:STRING value:STRING
remove_from_other_config command combinable VOID self:REF/PUSB key:STRING
"""),
    'USB_group': (True, r"""
uuid STRING RUNTIME
name_label STRING RW
name_description STRING RW
other_config MAP/STRING/STRING RW
PUSBs SET/REF/PUSB RUNTIME
VUSBs SET/REF/VUSB RUNTIME
""", r"""
get_record query - RECORD/USB_group self:REF/USB_group
get_by_uuid query - REF/USB_group uuid:STRING
get_by_name_label query - SET/REF/USB_group label:STRING
get_all query - SET/REF/USB_group
get_all_records query - MAP/REF/USB_group/RECORD/USB_group
get_all_records_where query - MAP/REF/USB_group/RECORD/USB_group expr:STRING
get_all_where query - SET/REF/USB_group expr:STRING
get_uuid query - STRING self:REF/USB_group
get_name_label query - STRING self:REF/USB_group
set_name_label command combinable VOID self:REF/USB_group value:STRING
get_name_description query - STRING self:REF/USB_group
set_name_description command combinable VOID self:REF/USB_group value:STRING
get_other_config query - MAP/STRING/STRING self:REF/USB_group
set_other_config command combinable VOID self:REF/USB_group value:MAP/STRING/STRING
add_to_other_config command accessor,combinable VOID self:REF/USB_group key:STRING value:STRING
remove_from_other_config command combinable VOID self:REF/USB_group key:STRING
get_PUSBs query - SET/REF/PUSB self:REF/USB_group
get_VUSBs query - SET/REF/VUSB self:REF/USB_group
"""),
    'VUSB': (True, r"""
uuid STRING RUNTIME
VM REF/VM CONSTRUCTOR
USB_group REF/USB_group CONSTRUCTOR
other_config MAP/STRING/STRING RW
currently_attached BOOL RUNTIME
allowed_operations SET/ENUM/vusb_operations RUNTIME
current_operations MAP/REF/task/ENUM/vusb_operations RUNTIME
""", r"""
create command async REF/VUSB VM:REF/VM USB_group:REF/USB_group other_config:MAP/STRING/STRING={}
destroy command async VOID self:REF/VUSB
unplug operation async VOID self:REF/VUSB
uninstall_all operation async VOID VM:REF/VM
get_record query - RECORD/VUSB self:REF/VUSB
get_by_uuid query - REF/VUSB uuid:STRING
get_all query - SET/REF/VUSB
get_all_records query - MAP/REF/VUSB/RECORD/VUSB
get_all_records_where query - MAP/REF/VUSB/RECORD/VUSB expr:STRING
get_all_where query - SET/REF/VUSB expr:STRING
get_uuid query - STRING self:REF/VUSB
get_VM query - REF/VM self:REF/VUSB
get_USB_group query - REF/USB_group self:REF/VUSB
get_other_config query - MAP/STRING/STRING self:REF/VUSB
set_other_config command combinable VOID self:REF/VUSB value:MAP/STRING/STRING
add_to_other_config command accessor,combinable VOID self:REF/VUSB key:STRING value:STRING
remove_from_other_config command combinable VOID self:REF/VUSB key:STRING
get_currently_attached query - BOOL self:REF/VUSB
get_allowed_operations query - SET/ENUM/vusb_operations self:REF/VUSB
get_current_operations query - MAP/REF/task/ENUM/vusb_operations self:REF/VUSB
"""),
    'network': (True, r"""
uuid STRING RUNTIME
is_being_deleted BOOL RUNTIME
job MAP/STRING/STRING RUNTIME
name_label STRING RW
name_description STRING RW
MTU INT RW
other_config MAP/STRING/STRING RW
bridge STRING CONSTRUCTOR
managed BOOL CONSTRUCTOR
tags SET/STRING RW
purpose SET/ENUM/network_purpose RUNTIME
default_locking_mode ENUM/network_default_locking_mode RUNTIME
default_security_groups SET/STRING CONSTRUCTOR
VIFs SET/REF/VIF RUNTIME
PIFs SET/REF/PIF RUNTIME
is_private BOOL RUNTIME
allowed_operations SET/ENUM/network_operations RUNTIME
current_operations MAP/STRING/ENUM/network_operations RUNTIME
blobs MAP/STRING/STRING RUNTIME
assigned_ips MAP/REF/VIF/STRING RUNTIME
""", r"""
create command async REF/network args:RECORD/network
create_for_job command async REF/network args:RECORD/network purpose:ENUM/job_purpose job_id:STRING
create_private command async REF/network args:RECORD/network
get_counterpart query async REF/network old:MAP/STRING/STRING
add_purpose command async,combinable VOID self:REF/network value:ENUM/network_purpose
remove_purpose command async,combinable VOID self:REF/network value:ENUM/network_purpose
destroy command async VOID self:REF/network
create_with_VLAN command async REF/network args:RECORD/network pif:REF/PIF VLAN:INT
create_with_bond command async REF/network args:RECORD/network devices:SET/STRING mode:ENUM/bond_mode
uninstall command async VOID self:REF/network VIFs:SET/REF/VIF=()
set_default_locking_mode command async,combinable VOID network:REF/network value:ENUM/network_default_locking_mode
set_default_security_groups command async,combinable VOID self:REF/network value:SET/STRING
get_record query - RECORD/network self:REF/network
get_by_uuid query - REF/network uuid:STRING
get_by_name_label query - SET/REF/network label:STRING
get_all query - SET/REF/network
get_all_records query - MAP/REF/network/RECORD/network
get_all_records_where query - MAP/REF/network/RECORD/network expr:STRING
get_all_where query - SET/REF/network expr:STRING
get_uuid query - STRING self:REF/network
get_is_being_deleted query - BOOL self:REF/network
get_job query - MAP/STRING/STRING self:REF/network
get_name_label query - STRING self:REF/network
set_name_label command combinable VOID self:REF/network value:STRING
get_name_description query - STRING self:REF/network
set_name_description command combinable VOID self:REF/network value:STRING
get_MTU query - INT self:REF/network
set_MTU command combinable VOID self:REF/network value:INT
get_other_config query - MAP/STRING/STRING self:REF/network
set_other_config command combinable VOID self:REF/network value:MAP/STRING/STRING
add_to_other_config command accessor,combinable VOID self:REF/network key:STRING value:STRING
remove_from_other_config command combinable VOID self:REF/network key:STRING
get_bridge query - STRING self:REF/network
get_managed query - BOOL self:REF/network
get_tags query - SET/STRING self:REF/network
set_tags command combinable VOID self:REF/network value:SET/STRING
add_tags command combinable VOID self:REF/network value:STRING
remove_tags command combinable VOID self:REF/network value:STRING
get_purpose query - SET/ENUM/network_purpose self:REF/network
get_default_locking_mode query - ENUM/network_default_locking_mode self:REF/network
get_default_security_groups query - SET/STRING self:REF/network
get_VIFs query - SET/REF/VIF self:REF/network
get_PIFs query - SET/REF/PIF self:REF/network
get_is_private query - BOOL self:REF/network
get_allowed_operations query - SET/ENUM/network_operations self:REF/network
get_current_operations query - MAP/STRING/ENUM/network_operations self:REF/network
get_blobs query - MAP/STRING/STRING self:REF/network
get_assigned_ips query - MAP/REF/VIF/STRING self:REF/network
"""),
    'security_group': (True, r"""
uuid STRING RUNTIME
name_label STRING CONSTRUCTOR
name_description STRING RW
rules SET/STRING CONSTRUCTOR
""", r"""
create command async REF/security_group args:RECORD/security_group
destroy command async VOID self:REF/security_group
set_rules command async,combinable VOID self:REF/security_group value:SET/STRING
add_rules command async,combinable VOID self:REF/security_group value:STRING
remove_rules command async,combinable VOID self:REF/security_group value:STRING
get_missing query async SET/STRING names:SET/STRING
get_VIFs query async SET/REF/VIF self:REF/security_group
get_record query - RECORD/security_group self:REF/security_group
get_by_uuid query - REF/security_group uuid:STRING
get_by_name_label query - SET/REF/security_group label:STRING
get_all query - SET/REF/security_group
get_all_records query - MAP/REF/security_group/RECORD/security_group
get_all_records_where query - MAP/REF/security_group/RECORD/security_group expr:STRING
get_all_where query - SET/REF/security_group expr:STRING
get_uuid query - STRING self:REF/security_group
get_name_label query - STRING self:REF/security_group
get_name_description query - STRING self:REF/security_group
set_name_description command combinable VOID self:REF/security_group value:STRING
get_rules query - SET/STRING self:REF/security_group
"""),
    'Bond': (True, r"""
uuid STRING RUNTIME
master REF/PIF CONSTRUCTOR
slaves SET/REF/PIF RUNTIME
mode ENUM/bond_mode RUNTIME
other_config MAP/STRING/STRING RW
primary_slave REF/PIF RUNTIME
properties MAP/STRING/STRING RUNTIME
links_up INT RUNTIME
auto_update_mac BOOL RUNTIME
""", r"""
create operation async REF/Bond network:REF/network members:SET/REF/PIF MAC:STRING='' mode:ENUM/bond_mode='balance-slb' properties:MAP/STRING/STRING={}
destroy operation async VOID self:REF/Bond
get_record query - RECORD/Bond self:REF/Bond
get_by_uuid query - REF/Bond uuid:STRING
get_all query - SET/REF/Bond
get_all_records query - MAP/REF/Bond/RECORD/Bond
get_all_records_where query - MAP/REF/Bond/RECORD/Bond expr:STRING
get_all_where query - SET/REF/Bond expr:STRING
get_uuid query - STRING self:REF/Bond
get_master query - REF/PIF self:REF/Bond
get_slaves query - SET/REF/PIF self:REF/Bond
get_mode query - ENUM/bond_mode self:REF/Bond
get_other_config query - MAP/STRING/STRING self:REF/Bond
set_other_config command combinable VOID self:REF/Bond value:MAP/STRING/STRING
add_to_other_config command accessor,combinable VOID self:REF/Bond key:STRING value:STRING
remove_from_other_config command combinable VOID self:REF/Bond key:STRING
get_primary_slave query - REF/PIF self:REF/Bond
get_properties query - MAP/STRING/STRING self:REF/Bond
get_links_up query - INT self:REF/Bond
get_auto_update_mac query - BOOL self:REF/Bond
"""),
    'VLAN': (True, r"""
uuid STRING RUNTIME
tagged_PIF REF/PIF CONSTRUCTOR
untagged_PIF REF/PIF RUNTIME
tag INT CONSTRUCTOR
other_config MAP/STRING/STRING RW
""", r"""
create operation async REF/VLAN tagged_PIF:REF/PIF tag:INT network:REF/network
destroy operation async VOID self:REF/VLAN
get_record query - RECORD/VLAN self:REF/VLAN
get_by_uuid query - REF/VLAN uuid:STRING
get_all query - SET/REF/VLAN
get_all_records query - MAP/REF/VLAN/RECORD/VLAN
get_all_records_where query - MAP/REF/VLAN/RECORD/VLAN expr:STRING
get_all_where query - SET/REF/VLAN expr:STRING
get_uuid query - STRING self:REF/VLAN
get_tagged_PIF query - REF/PIF self:REF/VLAN
get_untagged_PIF query - REF/PIF self:REF/VLAN
get_tag query - INT self:REF/VLAN
get_other_config query - MAP/STRING/STRING self:REF/VLAN
set_other_config command combinable VOID self:REF/VLAN value:MAP/STRING/STRING
add_to_other_config command accessor,combinable VOID self:REF/VLAN key:STRING value:STRING
remove_from_other_config command combinable VOID self:REF/VLAN key:STRING
"""),
    'VIF': (True, r"""
uuid STRING RUNTIME
MAC_autogenerated BOOL RUNTIME
currently_attached BOOL CONSTRUCTOR
device STRING CONSTRUCTOR
network REF/network CONSTRUCTOR
VM REF/VM CONSTRUCTOR
MAC STRING CONSTRUCTOR
MTU INT CONSTRUCTOR
other_config MAP/STRING/STRING RW
qos_algorithm_type STRING RW
qos_algorithm_params MAP/STRING/STRING RW
qos_self_imposed BOOL CONSTRUCTOR
locking_mode ENUM/vif_locking_mode CONSTRUCTOR
ipv4_allowed SET/STRING CONSTRUCTOR
ipv6_allowed SET/STRING CONSTRUCTOR
trunks SET/INT CONSTRUCTOR
security_groups SET/STRING CONSTRUCTOR
disconnected BOOL CONSTRUCTOR
frame_filter_exempt BOOL RW
frame_filter_allowed SET/STRING RW
allowed_operations SET/ENUM/vif_operations RUNTIME
current_operations MAP/REF/task/ENUM/vif_operations RUNTIME
status_code INT RUNTIME
status_detail STRING RUNTIME
runtime_properties MAP/STRING/STRING RUNTIME
qos_supported_algorithms SET/STRING RUNTIME
metrics REF/ RUNTIME
ipv4_configuration_mode ENUM/ip_configuration_mode RUNTIME
ipv4_addresses SET/STRING RUNTIME
ipv4_gateway STRING RUNTIME
ipv6_configuration_mode ENUM/ip_configuration_mode RUNTIME
ipv6_addresses SET/STRING RUNTIME
ipv6_gateway STRING RUNTIME
""", r"""
create command async,combinable REF/VIF args:RECORD/VIF
set_MAC command async,combinable VOID self:REF/VIF value:STRING
destroy command async VOID self:REF/VIF
move operation async VOID self:REF/VIF network:REF/network
reconfigure operation async,combinable VOID self:REF/VIF network:REF/network MAC:STRING
plug operation async,combinable VOID self:REF/VIF
unplug operation async VOID self:REF/VIF
unplug_force operation async VOID self:REF/VIF
configure_ipv4 command async VOID self:REF/VIF mode:ENUM/ip_configuration_mode address:STRING='' gateway:STRING=''
configure_ipv6 command async VOID self:REF/VIF mode:ENUM/ip_configuration_mode address:STRING='' gateway:STRING=''
set_locking_mode operation async,combinable VOID self:REF/VIF value:ENUM/vif_locking_mode
set_ipv4_allowed operation async,combinable VOID self:REF/VIF value:SET/STRING
add_ipv4_allowed operation async,combinable VOID self:REF/VIF value:STRING
remove_ipv4_allowed operation async,combinable VOID self:REF/VIF value:STRING
set_ipv6_allowed operation async,combinable VOID self:REF/VIF value:SET/STRING
add_ipv6_allowed operation async,combinable VOID self:REF/VIF value:STRING
remove_ipv6_allowed operation async,combinable VOID self:REF/VIF value:STRING
set_disconnected operation async,combinable VOID self:REF/VIF value:BOOL
set_trunks operation async,combinable VOID self:REF/VIF value:SET/INT
add_trunks operation async,combinable VOID self:REF/VIF value:INT
remove_trunks operation async,combinable VOID self:REF/VIF value:INT
uninstall operation async,combinable VOID self:REF/VIF
set_security_groups operation async,combinable VOID self:REF/VIF value:SET/STRING
get_record query - RECORD/VIF self:REF/VIF
get_by_uuid query - REF/VIF uuid:STRING
get_all query - SET/REF/VIF
get_all_records query - MAP/REF/VIF/RECORD/VIF
get_all_records_where query - MAP/REF/VIF/RECORD/VIF expr:STRING
get_all_where query - SET/REF/VIF expr:STRING
get_uuid query - STRING self:REF/VIF
get_MAC_autogenerated query - BOOL self:REF/VIF
get_currently_attached query - BOOL self:REF/VIF
get_device query - STRING self:REF/VIF
get_network query - REF/network self:REF/VIF
get_VM query - REF/VM self:REF/VIF
get_MAC query - STRING self:REF/VIF
get_MTU query - INT self:REF/VIF
get_other_config query - MAP/STRING/STRING self:REF/VIF
set_other_config command combinable VOID self:REF/VIF value:MAP/STRING/STRING
add_to_other_config command accessor,combinable VOID self:REF/VIF key:STRING value:STRING
remove_from_other_config command combinable VOID self:REF/VIF key:STRING
get_qos_algorithm_type query - STRING self:REF/VIF
set_qos_algorithm_type command combinable VOID self:REF/VIF value:STRING
get_qos_algorithm_params query - MAP/STRING/STRING self:REF/VIF
set_qos_algorithm_params command combinable VOID self:REF/VIF value:MAP/STRING/STRING
add_to_qos_algorithm_params command accessor,combinable VOID self:REF/VIF key:STRING value:STRING
remove_from_qos_algorithm_params command combinable VOID self:REF/VIF key:STRING
get_qos_self_imposed query - BOOL self:REF/VIF
get_locking_mode query - ENUM/vif_locking_mode self:REF/VIF
get_ipv4_allowed query - SET/STRING self:REF/VIF
get_ipv6_allowed query - SET/STRING self:REF/VIF
get_trunks query - SET/INT self:REF/VIF
get_security_groups query - SET/STRING self:REF/VIF
get_disconnected query - BOOL self:REF/VIF
get_frame_filter_exempt query - BOOL self:REF/VIF
set_frame_filter_exempt command combinable VOID self:REF/VIF value:BOOL
get_frame_filter_allowed query - SET/STRING self:REF/VIF
set_frame_filter_allowed command combinable VOID self:REF/VIF value:SET/STRING
add_frame_filter_allowed command combinable VOID self:REF/VIF value:STRING
remove_frame_filter_allowed command combinable VOID self:REF/VIF value:STRING
get_allowed_operations query - SET/ENUM/vif_operations self:REF/VIF
get_current_operations query - MAP/REF/task/ENUM/vif_operations self:REF/VIF
get_status_code query - INT self:REF/VIF
get_status_detail query - STRING self:REF/VIF
get_runtime_properties query - MAP/STRING/STRING self:REF/VIF
get_qos_supported_algorithms query - SET/STRING self:REF/VIF
get_metrics query - REF/ self:REF/VIF
get_ipv4_configuration_mode query - ENUM/ip_configuration_mode self:REF/VIF
get_ipv4_addresses query - SET/STRING self:REF/VIF
get_ipv4_gateway query - STRING self:REF/VIF
get_ipv6_configuration_mode query - ENUM/ip_configuration_mode self:REF/VIF
get_ipv6_addresses query - SET/STRING self:REF/VIF
get_ipv6_gateway query - STRING self:REF/VIF
"""),
    'console': (True, r"""
uuid STRING RUNTIME
protocol ENUM/console_protocol RUNTIME
VM REF/VM RUNTIME
other_config MAP/STRING/STRING RW
location STRING RUNTIME
""", r"""
get_record query - RECORD/console self:REF/console
get_by_uuid query - REF/console uuid:STRING
get_all query - SET/REF/console
get_all_records query - MAP/REF/console/RECORD/console
get_all_records_where query - MAP/REF/console/RECORD/console expr:STRING
get_all_where query - SET/REF/console expr:STRING
get_uuid query - STRING self:REF/console
get_protocol query - ENUM/console_protocol self:REF/console
get_VM query - REF/VM self:REF/console
get_other_config query - MAP/STRING/STRING self:REF/console
set_other_config command combinable VOID self:REF/console value:MAP/STRING/STRING
add_to_other_config command accessor,combinable VOID self:REF/console key:STRING value:STRING
remove_from_other_config command combinable VOID self:REF/console key:STRING
get_location query - STRING self:REF/console
"""),
    'SR': (True, r"""
uuid STRING RUNTIME
name_label STRING CONSTRUCTOR
name_description STRING CONSTRUCTOR
current_operations MAP/REF/task/ENUM/storage_operations RUNTIME
physical_utilisation INT RUNTIME
physical_size INT CONSTRUCTOR
type STRING CONSTRUCTOR
content_type STRING CONSTRUCTOR
shared BOOL RUNTIME
other_config MAP/STRING/STRING RW
tags SET/STRING RW
sm_config MAP/STRING/STRING RW
lacks_reservations BOOL RUNTIME
space_reserve INT RW
allowed_operations SET/ENUM/storage_operations RUNTIME
VDIs SET/REF/VDI RUNTIME
PBDs SET/REF/PBD RUNTIME
virtual_allocation INT RUNTIME
has_files BOOL RUNTIME
data_loss STRING RUNTIME
blobs MAP/STRING/STRING RUNTIME
local_cache_enabled BOOL RUNTIME
introduced_by REF/ RUNTIME
clustered BOOL RUNTIME
is_tools_sr BOOL RUNTIME
""", r"""
get_for_new_disks query async SET/REF/SR CDs:SET/REF/VDI=()
create operation async REF/SR host:REF/host device_config:MAP/STRING/STRING physical_size:INT name_label:STRING name_description:STRING type:STRING content_type:STRING shared:BOOL sm_config:MAP/STRING/STRING prefer:BOOL=False
forget command async VOID sr:REF/SR confirmed:SET/STRING=None
preview_forget query async SET/MAP/STRING/STRING sr:REF/SR confirmed:SET/STRING=()
destroy operation async VOID sr:REF/SR
scan operation async VOID sr:REF/SR
update operation async VOID sr:REF/SR
get_supported_types query async SET/STRING
set_name_label command async,combinable VOID sr:REF/SR value:STRING
set_name_description command async,combinable VOID sr:REF/SR value:STRING
introduce command async REF/SR uuid:STRING name_label:STRING name_description:STRING type:STRING content_type:STRING shared:BOOL sm_config:MAP/STRING/STRING
reattach operation async VOID host:REF/host device_config:MAP/STRING/STRING uuid:STRING name_label:STRING type:STRING shared:BOOL prefer:BOOL=False
relocate operation async VOID sr:REF/SR device_config:MAP/STRING/STRING allow_missing:BOOL=False allow_older:BOOL=False
accept_rollback command async VOID sr:REF/SR
probe shell async STRING host:REF/host device_config:MAP/STRING/STRING type:STRING sm_config:MAP/STRING/STRING={}
probe_ext shell async SET/RECORD/probe_result host:REF/host device_config:MAP/STRING/STRING type:STRING sm_config:MAP/STRING/STRING={}
set_shared command async,combinable VOID sr:REF/SR value:BOOL
get_usage query async SET/MAP/STRING/STRING self:REF/SR
uninstall operation async VOID sr:REF/SR confirmed:SET/STRING
stop_waiting command async VOID sr:REF/SR
get_record query - RECORD/SR self:REF/SR
get_by_uuid query - REF/SR uuid:STRING
get_by_name_label query - SET/REF/SR label:STRING
get_all query - SET/REF/SR
get_all_records query - MAP/REF/SR/RECORD/SR
get_all_records_where query - MAP/REF/SR/RECORD/SR expr:STRING
get_all_where query - SET/REF/SR expr:STRING
get_uuid query - STRING self:REF/SR
get_name_label query - STRING self:REF/SR
get_name_description query - STRING self:REF/SR
get_current_operations query - MAP/REF/task/ENUM/storage_operations self:REF/SR
get_physical_utilisation query - INT self:REF/SR
get_physical_size query - INT self:REF/SR
get_type query - STRING self:REF/SR
get_content_type query - STRING self:REF/SR
get_shared query - BOOL self:REF/SR
get_other_config query - MAP/STRING/STRING self:REF/SR
set_other_config command combinable VOID self:REF/SR value:MAP/STRING/STRING
add_to_other_config command accessor,combinable VOID self:REF/SR key:STRING value:STRING
remove_from_other_config command combinable VOID self:REF/SR key:STRING
get_tags query - SET/STRING self:REF/SR
set_tags command combinable VOID self:REF/SR value:SET/STRING
add_tags command combinable VOID self:REF/SR value:STRING
remove_tags command combinable VOID self:REF/SR value:STRING
get_sm_config query - MAP/STRING/STRING self:REF/SR
set_sm_config command combinable VOID self:REF/SR value:MAP/STRING/STRING
add_to_sm_config command accessor,combinable VOID self:REF/SR key:STRING value:STRING
remove_from_sm_config command combinable VOID self:REF/SR key:STRING
get_lacks_reservations query - BOOL self:REF/SR
get_space_reserve query - INT self:REF/SR
set_space_reserve command combinable VOID self:REF/SR value:INT
get_allowed_operations query - SET/ENUM/storage_operations self:REF/SR
get_VDIs query - SET/REF/VDI self:REF/SR
get_PBDs query - SET/REF/PBD self:REF/SR
get_virtual_allocation query - INT self:REF/SR
get_has_files query - BOOL self:REF/SR
get_data_loss query - STRING self:REF/SR
get_blobs query - MAP/STRING/STRING self:REF/SR
get_local_cache_enabled query - BOOL self:REF/SR
get_introduced_by query - REF/ self:REF/SR
get_clustered query - BOOL self:REF/SR
get_is_tools_sr query - BOOL self:REF/SR
"""),
    'SM': (True, r"""
uuid STRING RUNTIME
type STRING RUNTIME
other_config MAP/STRING/STRING RW
name_label STRING RUNTIME
name_description STRING RUNTIME
configuration MAP/STRING/STRING RUNTIME
features MAP/STRING/INT RUNTIME
capabilities SET/STRING RUNTIME
vendor STRING RUNTIME
copyright STRING RUNTIME
version STRING RUNTIME
required_api_version STRING RUNTIME
driver_filename STRING RUNTIME
required_cluster_stack SET/STRING RUNTIME
""", r"""
get_record query - RECORD/SM self:REF/SM
get_by_uuid query - REF/SM uuid:STRING
get_by_name_label query - SET/REF/SM label:STRING
get_all query - SET/REF/SM
get_all_records query - MAP/REF/SM/RECORD/SM
get_all_records_where query - MAP/REF/SM/RECORD/SM expr:STRING
get_all_where query - SET/REF/SM expr:STRING
get_uuid query - STRING self:REF/SM
get_type query - STRING self:REF/SM
get_other_config query - MAP/STRING/STRING self:REF/SM
set_other_config command combinable VOID self:REF/SM value:MAP/STRING/STRING
add_to_other_config command accessor,combinable VOID self:REF/SM key:STRING value:STRING
remove_from_other_config command combinable VOID self:REF/SM key:STRING
get_name_label query - STRING self:REF/SM
get_name_description query - STRING self:REF/SM
get_configuration query - MAP/STRING/STRING self:REF/SM
get_features query - MAP/STRING/INT self:REF/SM
get_capabilities query - SET/STRING self:REF/SM
get_vendor query - STRING self:REF/SM
get_copyright query - STRING self:REF/SM
get_version query - STRING self:REF/SM
get_required_api_version query - STRING self:REF/SM
get_driver_filename query - STRING self:REF/SM
get_required_cluster_stack query - SET/STRING self:REF/SM
"""),
    'PBD': (True, r"""
uuid STRING RUNTIME
host REF/host CONSTRUCTOR
SR REF/SR CONSTRUCTOR
device_config MAP/STRING/STRING CONSTRUCTOR
currently_attached BOOL RUNTIME
paths MAP/STRING/BOOL RUNTIME
other_config MAP/STRING/STRING RW
""", r"""
create command async REF/PBD args:RECORD/PBD
destroy command async VOID self:REF/PBD
plug operation async VOID self:REF/PBD
unplug operation async VOID self:REF/PBD
set_device_config command async VOID self:REF/PBD value:MAP/STRING/STRING all_hosts:BOOL=False
get_record query - RECORD/PBD self:REF/PBD
get_by_uuid query - REF/PBD uuid:STRING
get_all query - SET/REF/PBD
get_all_records query - MAP/REF/PBD/RECORD/PBD
get_all_records_where query - MAP/REF/PBD/RECORD/PBD expr:STRING
get_all_where query - SET/REF/PBD expr:STRING
get_uuid query - STRING self:REF/PBD
get_host query - REF/host self:REF/PBD
get_SR query - REF/SR self:REF/PBD
get_device_config query - MAP/STRING/STRING self:REF/PBD
get_currently_attached query - BOOL self:REF/PBD
get_paths query - MAP/STRING/BOOL self:REF/PBD
get_other_config query - MAP/STRING/STRING self:REF/PBD
set_other_config command combinable VOID self:REF/PBD value:MAP/STRING/STRING
add_to_other_config command accessor,combinable VOID self:REF/PBD key:STRING value:STRING
remove_from_other_config command combinable VOID self:REF/PBD key:STRING
"""),
    'VDI': (True, r"""
uuid STRING RUNTIME
current_operations MAP/REF/task/ENUM/vdi_operations RUNTIME
physical_utilisation INT RUNTIME
location STRING RUNTIME
managed BOOL RUNTIME
missing BOOL RUNTIME
parent REF/VDI RUNTIME
is_a_snapshot BOOL RUNTIME
snapshot_of REF/VDI RUNTIME
snapshot_time DATETIME RUNTIME
cbt_enabled BOOL RUNTIME
on_boot ENUM/on_boot RUNTIME
job MAP/STRING/STRING RUNTIME
SR REF/SR CONSTRUCTOR
virtual_size INT CONSTRUCTOR
type ENUM/vdi_type CONSTRUCTOR
sharable BOOL CONSTRUCTOR
read_only BOOL CONSTRUCTOR
other_config MAP/STRING/STRING RW
name_label STRING CONSTRUCTOR
name_description STRING CONSTRUCTOR
xenstore_data MAP/STRING/STRING RW
sm_config MAP/STRING/STRING RW
tags SET/STRING RW
allowed_operations SET/ENUM/vdi_operations RUNTIME
VBDs SET/REF/VBD RUNTIME
snapshots SET/REF/VDI RUNTIME
crash_dumps SET/REF/crashdump RUNTIME
storage_lock BOOL RUNTIME
allow_caching BOOL RUNTIME
metadata_of_pool REF/pool RUNTIME
metadata_latest BOOL RUNTIME
is_tools_iso BOOL RUNTIME
""", r"""
clone_for_conversion operation async REF/VDI vdi:REF/VDI
create_for_restore operation async REF/VDI args:RECORD/VDI job_id:STRING replaces:REF/VDI='OpaqueRef:NULL'
create operation async REF/VDI args:RECORD/VDI
create_for_job operation async REF/VDI args:RECORD/VDI purpose:ENUM/job_purpose job_id:STRING
destroy operation async VOID self:REF/VDI
resize operation async VOID vdi:REF/VDI size:INT
resize_online operation async VOID vdi:REF/VDI size:INT
update operation async VOID vdi:REF/VDI
forget command async VOID vdi:REF/VDI
set_name_label command async,combinable VOID self:REF/VDI value:STRING
set_name_description command async,combinable VOID self:REF/VDI value:STRING
set_read_only command async,combinable VOID self:REF/VDI value:BOOL
set_sharable command async,combinable VOID self:REF/VDI value:BOOL
set_on_boot command async,combinable VOID self:REF/VDI value:ENUM/on_boot
clone operation async REF/VDI vdi:REF/VDI driver_params:MAP/STRING/STRING={} name_label:STRING='' name_description:STRING=''
snapshot operation async REF/VDI vdi:REF/VDI driver_params:MAP/STRING/STRING={} name_label:STRING='' name_description:STRING=''
copy operation async REF/VDI vdi:REF/VDI sr:REF/SR='OpaqueRef:NULL' base_vdi:REF/VDI='OpaqueRef:NULL' into_vdi:REF/VDI='OpaqueRef:NULL' name_label:STRING='' name_description:STRING=''
get_delta_format query async STRING vdi:REF/VDI
revert operation async VOID snapshot:REF/VDI
list_changed_blocks shell async STRING vdi_from:REF/VDI vdi_to:REF/VDI
enable_cbt command async VOID self:REF/VDI
disable_cbt command async VOID self:REF/VDI
data_destroy command async VOID self:REF/VDI
get_nbd_info shell - SET/RECORD/vdi_nbd_server_info self:REF/VDI
introduce operation async REF/VDI uuid:STRING name_label:STRING name_description:STRING SR:REF/SR type:ENUM/vdi_type sharable:BOOL read_only:BOOL other_config:MAP/STRING/STRING location:STRING xenstore_data:MAP/STRING/STRING sm_config:MAP/STRING/STRING managed:BOOL=True virtual_size:INT=0 physical_utilisation:INT=0 metadata_of_pool:REF/pool='OpaqueRef:NULL' is_a_snapshot:BOOL=False snapshot_time:DATETIME='19700101T00:00:00Z' snapshot_of:REF/VDI='OpaqueRef:NULL'
choose_image command async VOID self:REF/VDI image:REF/VDI
pool_migrate operation async,combinable REF/VDI vdi:REF/VDI sr:REF/SR options:MAP/STRING/STRING={}
get_possible_SRs query async SET/REF/SR self:REF/VDI
get_record query - RECORD/VDI self:REF/VDI
get_by_uuid query - REF/VDI uuid:STRING
get_by_name_label query - SET/REF/VDI label:STRING
get_all query - SET/REF/VDI
get_all_records query - MAP/REF/VDI/RECORD/VDI
get_all_records_where query - MAP/REF/VDI/RECORD/VDI expr:STRING
get_all_where query - SET/REF/VDI expr:STRING
get_uuid query - STRING self:REF/VDI
get_current_operations query - MAP/REF/task/ENUM/vdi_operations self:REF/VDI
get_physical_utilisation query - INT self:REF/VDI
get_location query - STRING self:REF/VDI
get_managed query - BOOL self:REF/VDI
get_missing query - BOOL self:REF/VDI
get_parent query - REF/VDI self:REF/VDI
get_is_a_snapshot query - BOOL self:REF/VDI
get_snapshot_of query - REF/VDI self:REF/VDI
get_snapshot_time query - DATETIME self:REF/VDI
get_cbt_enabled query - BOOL self:REF/VDI
get_on_boot query - ENUM/on_boot self:REF/VDI
get_job query - MAP/STRING/STRING self:REF/VDI
get_SR query - REF/SR self:REF/VDI
get_virtual_size query - INT self:REF/VDI
get_type query - ENUM/vdi_type self:REF/VDI
get_sharable query - BOOL self:REF/VDI
get_read_only query - BOOL self:REF/VDI
get_other_config query - MAP/STRING/STRING self:REF/VDI
set_other_config command combinable VOID self:REF/VDI value:MAP/STRING/STRING
add_to_other_config command accessor,combinable VOID self:REF/VDI key:STRING value:STRING
remove_from_other_config command combinable VOID self:REF/VDI key:STRING
get_name_label query - STRING self:REF/VDI
get_name_description query - STRING self:REF/VDI
get_xenstore_data query - MAP/STRING/STRING self:REF/VDI
set_xenstore_data command combinable VOID self:REF/VDI value:MAP/STRING/STRING
add_to_xenstore_data command accessor,combinable VOID self:REF/VDI key:STRING value:STRING
remove_from_xenstore_data command combinable VOID self:REF/VDI key:STRING
get_sm_config query - MAP/STRING/STRING self:REF/VDI
set_sm_config command combinable VOID self:REF/VDI value:MAP/STRING/STRING
add_to_sm_config command accessor,combinable VOID self:REF/VDI key:STRING value:STRING
remove_from_sm_config command combinable VOID self:REF/VDI key:STRING
get_tags query - SET/STRING self:REF/VDI
set_tags command combinable VOID self:REF/VDI value:SET/STRING
add_tags command combinable VOID self:REF/VDI value:STRING
remove_tags command combinable VOID self:REF/VDI value:STRING
get_allowed_operations query - SET/ENUM/vdi_operations self:REF/VDI
get_VBDs query - SET/REF/VBD self:REF/VDI
get_snapshots query - SET/REF/VDI self:REF/VDI
get_crash_dumps query - SET/REF/crashdump self:REF/VDI
get_storage_lock query - BOOL self:REF/VDI
get_allow_caching query - BOOL self:REF/VDI
get_metadata_of_pool query - REF/pool self:REF/VDI
get_metadata_latest query - BOOL self:REF/VDI
get_is_tools_iso query - BOOL self:REF/VDI
"""),
    'crashdump': (True, r"""
uuid STRING RUNTIME
VM REF/VM CONSTRUCTOR
VDI REF/VDI CONSTRUCTOR
other_config MAP/STRING/STRING RW
""", r"""
destroy operation async VOID self:REF/crashdump
get_record query - RECORD/crashdump self:REF/crashdump
get_by_uuid query - REF/crashdump uuid:STRING
get_all query - SET/REF/crashdump
get_all_records query - MAP/REF/crashdump/RECORD/crashdump
get_all_records_where query - MAP/REF/crashdump/RECORD/crashdump expr:STRING
get_all_where query - SET/REF/crashdump expr:STRING
get_uuid query - STRING self:REF/crashdump
get_VM query - REF/VM self:REF/crashdump
get_VDI query - REF/VDI self:REF/crashdump
get_other_config query - MAP/STRING/STRING self:REF/crashdump
set_other_config command combinable VOID self:REF/crashdump value:MAP/STRING/STRING
add_to_other_config command accessor,combinable VOID self:REF/crashdump key:STRING value:STRING
remove_from_other_config command combinable VOID self:REF/crashdump key:STRING
"""),
    'VBD': (True, r"""
uuid STRING RUNTIME
device STRING CONSTRUCTOR
currently_attached BOOL CONSTRUCTOR
VM REF/VM CONSTRUCTOR
VDI REF/VDI CONSTRUCTOR
userdevice STRING RW
bootable BOOL RW
mode ENUM/vbd_mode CONSTRUCTOR
type ENUM/vbd_type RW
empty BOOL CONSTRUCTOR
other_config MAP/STRING/STRING RW
qos_algorithm_type STRING RW
qos_algorithm_params MAP/STRING/STRING RW
qos_self_imposed BOOL CONSTRUCTOR
unpluggable BOOL RW
exclude_from_backups BOOL RW
allowed_operations SET/ENUM/vbd_operations RUNTIME
current_operations MAP/REF/task/ENUM/vbd_operations RUNTIME
storage_lock BOOL RUNTIME
status_code INT RUNTIME
status_detail STRING RUNTIME
runtime_properties MAP/STRING/STRING RUNTIME
qos_supported_algorithms SET/STRING RUNTIME
metrics REF/ RUNTIME
""", r"""
create command async,combinable REF/VBD args:RECORD/VBD
destroy command async VOID self:REF/VBD
set_mode command async,combinable VOID self:REF/VBD value:ENUM/vbd_mode
set_exclude_from_backups command async,combinable VOID self:REF/VBD value:BOOL
set_type command async,combinable VOID self:REF/VBD value:ENUM/vbd_type
set_userdevice command async,combinable VOID self:REF/VBD value:STRING
set_bootable command async,combinable VOID self:REF/VBD value:BOOL
plug operation async,combinable VOID self:REF/VBD
unplug operation async VOID self:REF/VBD
unplug_force operation async VOID self:REF/VBD
insert operation async,combinable VOID vbd:REF/VBD vdi:REF/VDI replace:BOOL=False
eject operation async VOID vbd:REF/VBD
uninstall operation async,combinable VOID self:REF/VBD VDI:REF/VDI='OpaqueRef:NULL' unplug:BOOL=True
get_record query - RECORD/VBD self:REF/VBD
get_by_uuid query - REF/VBD uuid:STRING
get_all query - SET/REF/VBD
get_all_records query - MAP/REF/VBD/RECORD/VBD
get_all_records_where query - MAP/REF/VBD/RECORD/VBD expr:STRING
get_all_where query - SET/REF/VBD expr:STRING
get_uuid query - STRING self:REF/VBD
get_device query - STRING self:REF/VBD
get_currently_attached query - BOOL self:REF/VBD
get_VM query - REF/VM self:REF/VBD
get_VDI query - REF/VDI self:REF/VBD
get_userdevice query - STRING self:REF/VBD
get_bootable query - BOOL self:REF/VBD
get_mode query - ENUM/vbd_mode self:REF/VBD
get_type query - ENUM/vbd_type self:REF/VBD
get_empty query - BOOL self:REF/VBD
get_other_config query - MAP/STRING/STRING self:REF/VBD
set_other_config command combinable VOID self:REF/VBD value:MAP/STRING/STRING
add_to_other_config command accessor,combinable VOID self:REF/VBD key:STRING value:STRING
remove_from_other_config command combinable VOID self:REF/VBD key:STRING
get_qos_algorithm_type query - STRING self:REF/VBD
set_qos_algorithm_type command combinable VOID self:REF/VBD value:STRING
get_qos_algorithm_params query - MAP/STRING/STRING self:REF/VBD
set_qos_algorithm_params command combinable VOID self:REF/VBD value:MAP/STRING/STRING
add_to_qos_algorithm_params command accessor,combinable VOID self:REF/VBD key:STRING value:STRING
remove_from_qos_algorithm_params command combinable VOID self:REF/VBD key:STRING
get_qos_self_imposed query - BOOL self:REF/VBD
get_unpluggable query - BOOL self:REF/VBD
set_unpluggable command combinable VOID self:REF/VBD value:BOOL
get_exclude_from_backups query - BOOL self:REF/VBD
get_allowed_operations query - SET/ENUM/vbd_operations self:REF/VBD
get_current_operations query - MAP/REF/task/ENUM/vbd_operations self:REF/VBD
get_storage_lock query - BOOL self:REF/VBD
get_status_code query - INT self:REF/VBD
get_status_detail query - STRING self:REF/VBD
get_runtime_properties query - MAP/STRING/STRING self:REF/VBD
get_qos_supported_algorithms query - SET/STRING self:REF/VBD
get_metrics query - REF/ self:REF/VBD
"""),
    'task': (True, r"""
uuid STRING RUNTIME
name_label STRING RUNTIME
name_description STRING RUNTIME
created DATETIME RUNTIME
finished DATETIME RUNTIME
status ENUM/task_status_type RUNTIME
resident_on REF/host RUNTIME
progress FLOAT RUNTIME
remaining_bytes INT RUNTIME
throttle_percent INT RUNTIME
bytes_per_second INT RUNTIME
remaining_seconds INT RUNTIME
type STRING RUNTIME
result STRING RUNTIME
error_info SET/STRING RUNTIME
other_config MAP/STRING/STRING RW
subtask_of REF/task RUNTIME
allowed_operations SET/ENUM/task_allowed_operations RUNTIME
current_operations MAP/STRING/ENUM/task_allowed_operations RUNTIME
subtasks SET/REF/task RUNTIME
is_client_managed BOOL RUNTIME
VM REF/VM RUNTIME
backtrace STRING RUNTIME
""", r"""
create command - REF/task label:STRING description:STRING
destroy command async VOID self:REF/task
cancel command async VOID task:REF/task
set_progress command async VOID self:REF/task value:FLOAT done_bytes:INT=0
set_result command async VOID self:REF/task value:STRING
set_error_info command async VOID self:REF/task value:SET/STRING
set_status command async VOID self:REF/task value:ENUM/task_status_type
get_jobs shell async SET/MAP/STRING/STRING workers:SET/STRING=() busy:SET/STRING=()
exchange_job_report shell async STRING job:STRING report:STRING
claim_job_VM shell async BOOL job:STRING worker:STRING vm:STRING
end_job command async VOID job:STRING error:STRING='' error_info:SET/STRING=() result:STRING=''
begin_job command async REF/task job:STRING label:STRING
get_record query - RECORD/task self:REF/task
get_by_uuid query - REF/task uuid:STRING
get_by_name_label query - SET/REF/task label:STRING
get_all query - SET/REF/task
get_all_records query - MAP/REF/task/RECORD/task
get_all_records_where query - MAP/REF/task/RECORD/task expr:STRING
get_all_where query - SET/REF/task expr:STRING
get_uuid query - STRING self:REF/task
get_name_label query - STRING self:REF/task
get_name_description query - STRING self:REF/task
get_created query - DATETIME self:REF/task
get_finished query - DATETIME self:REF/task
get_status query - ENUM/task_status_type self:REF/task
get_resident_on query - REF/host self:REF/task
get_progress query - FLOAT self:REF/task
get_remaining_bytes query - INT self:REF/task
get_throttle_percent query - INT self:REF/task
get_bytes_per_second query - INT self:REF/task
get_remaining_seconds query - INT self:REF/task
get_type query - STRING self:REF/task
get_result query - STRING self:REF/task
get_error_info query - SET/STRING self:REF/task
get_other_config query - MAP/STRING/STRING self:REF/task
set_other_config command combinable VOID self:REF/task value:MAP/STRING/STRING
add_to_other_config command accessor,combinable VOID self:REF/task key:STRING value:STRING
remove_from_other_config command combinable VOID self:REF/task key:STRING
get_subtask_of query - REF/task self:REF/task
get_allowed_operations query - SET/ENUM/task_allowed_operations self:REF/task
get_current_operations query - MAP/STRING/ENUM/task_allowed_operations self:REF/task
get_subtasks query - SET/REF/task self:REF/task
get_is_client_managed query - BOOL self:REF/task
get_VM query - REF/VM self:REF/task
get_backtrace query - STRING self:REF/task
"""),
    'role': (True, r"""
uuid STRING RUNTIME
name_label STRING RUNTIME
name_description STRING RUNTIME
subroles SET/REF/role RUNTIME
is_internal BOOL RUNTIME
""", r"""
get_permissions query async SET/REF/role self:REF/role
get_permissions_name_label query async SET/STRING self:REF/role
get_by_permission query async SET/REF/role permission:REF/role
get_by_permission_name_label query async SET/REF/role label:STRING
get_record query - RECORD/role self:REF/role
get_by_uuid query - REF/role uuid:STRING
get_by_name_label query - SET/REF/role label:STRING
get_all query - SET/REF/role
get_all_records query - MAP/REF/role/RECORD/role
get_all_records_where query - MAP/REF/role/RECORD/role expr:STRING
get_all_where query - SET/REF/role expr:STRING
get_uuid query - STRING self:REF/role
get_name_label query - STRING self:REF/role
get_name_description query - STRING self:REF/role
get_subroles query - SET/REF/role self:REF/role
get_is_internal query - BOOL self:REF/role
"""),
    'subject': (True, r"""
uuid STRING RUNTIME
is_token BOOL RUNTIME
is_consumer BOOL RUNTIME
is_service_account BOOL RUNTIME
scope SET/STRING RUNTIME
subject_identifier STRING CONSTRUCTOR
other_config MAP/STRING/STRING RW
roles SET/REF/role RUNTIME
is_group BOOL RUNTIME
has_password BOOL RUNTIME
has_totp BOOL RUNTIME
valid_until DATETIME RUNTIME
""", r"""
create command async,combinable REF/subject args:RECORD/subject
destroy command async VOID self:REF/subject
add_to_roles command async,combinable VOID self:REF/subject role:REF/role
remove_from_roles command async,combinable VOID self:REF/subject role:REF/role
set_scope command async,combinable VOID self:REF/subject value:SET/STRING
set_password shell - VOID self:REF/subject password:STRING
create_user shell - REF/subject subject_identifier:STRING password:STRING role:REF/role scope:SET/STRING=()
create_token shell - STRING subject_identifier:STRING role:REF/role valid_until:DATETIME scope:SET/STRING=() replica_keep_hours:STRING=''
create_consumer shell - MAP/STRING/STRING subject_identifier:STRING
get_consumers query async SET/STRING
reset_totp shell async VOID self:REF/subject
set_is_service_account command async,combinable VOID self:REF/subject value:BOOL
get_permissions_name_label query async SET/STRING self:REF/subject
get_record query - RECORD/subject self:REF/subject
get_by_uuid query - REF/subject uuid:STRING
get_all query - SET/REF/subject
get_all_records query - MAP/REF/subject/RECORD/subject
get_all_records_where query - MAP/REF/subject/RECORD/subject expr:STRING
get_all_where query - SET/REF/subject expr:STRING
get_uuid query - STRING self:REF/subject
get_is_token query - BOOL self:REF/subject
get_is_consumer query - BOOL self:REF/subject
get_is_service_account query - BOOL self:REF/subject
get_scope query - SET/STRING self:REF/subject
get_subject_identifier query - STRING self:REF/subject
get_other_config query - MAP/STRING/STRING self:REF/subject
set_other_config command combinable VOID self:REF/subject value:MAP/STRING/STRING
add_to_other_config command accessor,combinable VOID self:REF/subject key:STRING value:STRING
remove_from_other_config command combinable VOID self:REF/subject key:STRING
get_roles query - SET/REF/role self:REF/subject
get_is_group query - BOOL self:REF/subject
get_has_password query - BOOL self:REF/subject
get_has_totp query - BOOL self:REF/subject
get_valid_until query - DATETIME self:REF/subject
"""),
    'blob': (True, r"""
uuid STRING RUNTIME
name_label STRING RUNTIME
name_description STRING RUNTIME
""", r"""
get_record query - RECORD/blob self:REF/blob
get_by_uuid query - REF/blob uuid:STRING
get_by_name_label query - SET/REF/blob label:STRING
get_all query - SET/REF/blob
get_all_records query - MAP/REF/blob/RECORD/blob
get_all_records_where query - MAP/REF/blob/RECORD/blob expr:STRING
get_all_where query - SET/REF/blob expr:STRING
get_uuid query - STRING self:REF/blob
get_name_label query - STRING self:REF/blob
get_name_description query - STRING self:REF/blob
"""),
    'Caller': (True, r"""
uuid STRING RUNTIME
name_label STRING RUNTIME
name_description STRING RUNTIME
""", r"""
get_record query - RECORD/Caller self:REF/Caller
get_by_uuid query - REF/Caller uuid:STRING
get_by_name_label query - SET/REF/Caller label:STRING
get_all query - SET/REF/Caller
get_all_records query - MAP/REF/Caller/RECORD/Caller
get_all_records_where query - MAP/REF/Caller/RECORD/Caller expr:STRING
get_all_where query - SET/REF/Caller expr:STRING
get_uuid query - STRING self:REF/Caller
get_name_label query - STRING self:REF/Caller
get_name_description query - STRING self:REF/Caller
"""),
    'Cluster': (True, r"""
uuid STRING RUNTIME
""", r"""
get_record query - RECORD/Cluster self:REF/Cluster
get_by_uuid query - REF/Cluster uuid:STRING
get_all query - SET/REF/Cluster
get_all_records query - MAP/REF/Cluster/RECORD/Cluster
get_all_records_where query - MAP/REF/Cluster/RECORD/Cluster expr:STRING
get_all_where query - SET/REF/Cluster expr:STRING
get_uuid query - STRING self:REF/Cluster
"""),
    'Cluster_host': (True, r"""
uuid STRING RUNTIME
""", r"""
get_record query - RECORD/Cluster_host self:REF/Cluster_host
get_by_uuid query - REF/Cluster_host uuid:STRING
get_all query - SET/REF/Cluster_host
get_all_records query - MAP/REF/Cluster_host/RECORD/Cluster_host
get_all_records_where query - MAP/REF/Cluster_host/RECORD/Cluster_host expr:STRING
get_all_where query - SET/REF/Cluster_host expr:STRING
get_uuid query - STRING self:REF/Cluster_host
"""),
    'DR_task': (True, r"""
uuid STRING RUNTIME
""", r"""
get_record query - RECORD/DR_task self:REF/DR_task
get_by_uuid query - REF/DR_task uuid:STRING
get_all query - SET/REF/DR_task
get_all_records query - MAP/REF/DR_task/RECORD/DR_task
get_all_records_where query - MAP/REF/DR_task/RECORD/DR_task expr:STRING
get_all_where query - SET/REF/DR_task expr:STRING
get_uuid query - STRING self:REF/DR_task
"""),
    'Driver_variant': (True, r"""
uuid STRING RUNTIME
""", r"""
get_record query - RECORD/Driver_variant self:REF/Driver_variant
get_by_uuid query - REF/Driver_variant uuid:STRING
get_all query - SET/REF/Driver_variant
get_all_records query - MAP/REF/Driver_variant/RECORD/Driver_variant
get_all_records_where query - MAP/REF/Driver_variant/RECORD/Driver_variant expr:STRING
get_all_where query - SET/REF/Driver_variant expr:STRING
get_uuid query - STRING self:REF/Driver_variant
"""),
    'Feature': (True, r"""
uuid STRING RUNTIME
name_label STRING RUNTIME
name_description STRING RUNTIME
""", r"""
get_record query - RECORD/Feature self:REF/Feature
get_by_uuid query - REF/Feature uuid:STRING
get_by_name_label query - SET/REF/Feature label:STRING
get_all query - SET/REF/Feature
get_all_records query - MAP/REF/Feature/RECORD/Feature
get_all_records_where query - MAP/REF/Feature/RECORD/Feature expr:STRING
get_all_where query - SET/REF/Feature expr:STRING
get_uuid query - STRING self:REF/Feature
get_name_label query - STRING self:REF/Feature
get_name_description query - STRING self:REF/Feature
"""),
    'GPU_group': (True, r"""
uuid STRING RUNTIME
name_label STRING RUNTIME
name_description STRING RUNTIME
""", r"""
get_record query - RECORD/GPU_group self:REF/GPU_group
get_by_uuid query - REF/GPU_group uuid:STRING
get_by_name_label query - SET/REF/GPU_group label:STRING
get_all query - SET/REF/GPU_group
get_all_records query - MAP/REF/GPU_group/RECORD/GPU_group
get_all_records_where query - MAP/REF/GPU_group/RECORD/GPU_group expr:STRING
get_all_where query - SET/REF/GPU_group expr:STRING
get_uuid query - STRING self:REF/GPU_group
get_name_label query - STRING self:REF/GPU_group
get_name_description query - STRING self:REF/GPU_group
"""),
    'host_crashdump': (True, r"""
uuid STRING RUNTIME
""", r"""
get_record query - RECORD/host_crashdump self:REF/host_crashdump
get_by_uuid query - REF/host_crashdump uuid:STRING
get_all query - SET/REF/host_crashdump
get_all_records query - MAP/REF/host_crashdump/RECORD/host_crashdump
get_all_records_where query - MAP/REF/host_crashdump/RECORD/host_crashdump expr:STRING
get_all_where query - SET/REF/host_crashdump expr:STRING
get_uuid query - STRING self:REF/host_crashdump
"""),
    'Host_driver': (True, r"""
uuid STRING RUNTIME
""", r"""
get_record query - RECORD/Host_driver self:REF/Host_driver
get_by_uuid query - REF/Host_driver uuid:STRING
get_all query - SET/REF/Host_driver
get_all_records query - MAP/REF/Host_driver/RECORD/Host_driver
get_all_records_where query - MAP/REF/Host_driver/RECORD/Host_driver expr:STRING
get_all_where query - SET/REF/Host_driver expr:STRING
get_uuid query - STRING self:REF/Host_driver
"""),
    'host_patch': (True, r"""
uuid STRING RUNTIME
name_label STRING RUNTIME
name_description STRING RUNTIME
""", r"""
get_record query - RECORD/host_patch self:REF/host_patch
get_by_uuid query - REF/host_patch uuid:STRING
get_by_name_label query - SET/REF/host_patch label:STRING
get_all query - SET/REF/host_patch
get_all_records query - MAP/REF/host_patch/RECORD/host_patch
get_all_records_where query - MAP/REF/host_patch/RECORD/host_patch expr:STRING
get_all_where query - SET/REF/host_patch expr:STRING
get_uuid query - STRING self:REF/host_patch
get_name_label query - STRING self:REF/host_patch
get_name_description query - STRING self:REF/host_patch
"""),
    'LVHD': (True, r"""
uuid STRING RUNTIME
""", r"""
get_record query - RECORD/LVHD self:REF/LVHD
get_by_uuid query - REF/LVHD uuid:STRING
get_all query - SET/REF/LVHD
get_all_records query - MAP/REF/LVHD/RECORD/LVHD
get_all_records_where query - MAP/REF/LVHD/RECORD/LVHD expr:STRING
get_all_where query - SET/REF/LVHD expr:STRING
get_uuid query - STRING self:REF/LVHD
"""),
    'network_sriov': (True, r"""
uuid STRING RUNTIME
""", r"""
get_record query - RECORD/network_sriov self:REF/network_sriov
get_by_uuid query - REF/network_sriov uuid:STRING
get_all query - SET/REF/network_sriov
get_all_records query - MAP/REF/network_sriov/RECORD/network_sriov
get_all_records_where query - MAP/REF/network_sriov/RECORD/network_sriov expr:STRING
get_all_where query - SET/REF/network_sriov expr:STRING
get_uuid query - STRING self:REF/network_sriov
"""),
    'Observer': (True, r"""
uuid STRING RUNTIME
name_label STRING RUNTIME
name_description STRING RUNTIME
""", r"""
get_record query - RECORD/Observer self:REF/Observer
get_by_uuid query - REF/Observer uuid:STRING
get_by_name_label query - SET/REF/Observer label:STRING
get_all query - SET/REF/Observer
get_all_records query - MAP/REF/Observer/RECORD/Observer
get_all_records_where query - MAP/REF/Observer/RECORD/Observer expr:STRING
get_all_where query - SET/REF/Observer expr:STRING
get_uuid query - STRING self:REF/Observer
get_name_label query - STRING self:REF/Observer
get_name_description query - STRING self:REF/Observer
"""),
    'PGPU': (True, r"""
uuid STRING RUNTIME
""", r"""
get_record query - RECORD/PGPU self:REF/PGPU
get_by_uuid query - REF/PGPU uuid:STRING
get_all query - SET/REF/PGPU
get_all_records query - MAP/REF/PGPU/RECORD/PGPU
get_all_records_where query - MAP/REF/PGPU/RECORD/PGPU expr:STRING
get_all_where query - SET/REF/PGPU expr:STRING
get_uuid query - STRING self:REF/PGPU
"""),
    'pool_patch': (True, r"""
uuid STRING RUNTIME
name_label STRING RUNTIME
name_description STRING RUNTIME
""", r"""
get_record query - RECORD/pool_patch self:REF/pool_patch
get_by_uuid query - REF/pool_patch uuid:STRING
get_by_name_label query - SET/REF/pool_patch label:STRING
get_all query - SET/REF/pool_patch
get_all_records query - MAP/REF/pool_patch/RECORD/pool_patch
get_all_records_where query - MAP/REF/pool_patch/RECORD/pool_patch expr:STRING
get_all_where query - SET/REF/pool_patch expr:STRING
get_uuid query - STRING self:REF/pool_patch
get_name_label query - STRING self:REF/pool_patch
get_name_description query - STRING self:REF/pool_patch
"""),
    'pool_update': (True, r"""
uuid STRING RUNTIME
name_label STRING RUNTIME
name_description STRING RUNTIME
""", r"""
get_record query - RECORD/pool_update self:REF/pool_update
get_by_uuid query - REF/pool_update uuid:STRING
get_by_name_label query - SET/REF/pool_update label:STRING
get_all query - SET/REF/pool_update
get_all_records query - MAP/REF/pool_update/RECORD/pool_update
get_all_records_where query - MAP/REF/pool_update/RECORD/pool_update expr:STRING
get_all_where query - SET/REF/pool_update expr:STRING
get_uuid query - STRING self:REF/pool_update
get_name_label query - STRING self:REF/pool_update
get_name_description query - STRING self:REF/pool_update
"""),
    'probe_result': (True, r"""
uuid STRING RUNTIME
""", r"""
get_record query - RECORD/probe_result self:REF/probe_result
get_by_uuid query - REF/probe_result uuid:STRING
get_all query - SET/REF/probe_result
get_all_records query - MAP/REF/probe_result/RECORD/probe_result
get_all_records_where query - MAP/REF/probe_result/RECORD/probe_result expr:STRING
get_all_where query - SET/REF/probe_result expr:STRING
get_uuid query - STRING self:REF/probe_result
"""),
    'PVS_cache_storage': (True, r"""
uuid STRING RUNTIME
""", r"""
get_record query - RECORD/PVS_cache_storage self:REF/PVS_cache_storage
get_by_uuid query - REF/PVS_cache_storage uuid:STRING
get_all query - SET/REF/PVS_cache_storage
get_all_records query - MAP/REF/PVS_cache_storage/RECORD/PVS_cache_storage
get_all_records_where query - MAP/REF/PVS_cache_storage/RECORD/PVS_cache_storage expr:STRING
get_all_where query - SET/REF/PVS_cache_storage expr:STRING
get_uuid query - STRING self:REF/PVS_cache_storage
"""),
    'PVS_proxy': (True, r"""
uuid STRING RUNTIME
""", r"""
get_record query - RECORD/PVS_proxy self:REF/PVS_proxy
get_by_uuid query - REF/PVS_proxy uuid:STRING
get_all query - SET/REF/PVS_proxy
get_all_records query - MAP/REF/PVS_proxy/RECORD/PVS_proxy
get_all_records_where query - MAP/REF/PVS_proxy/RECORD/PVS_proxy expr:STRING
get_all_where query - SET/REF/PVS_proxy expr:STRING
get_uuid query - STRING self:REF/PVS_proxy
"""),
    'PVS_server': (True, r"""
uuid STRING RUNTIME
""", r"""
get_record query - RECORD/PVS_server self:REF/PVS_server
get_by_uuid query - REF/PVS_server uuid:STRING
get_all query - SET/REF/PVS_server
get_all_records query - MAP/REF/PVS_server/RECORD/PVS_server
get_all_records_where query - MAP/REF/PVS_server/RECORD/PVS_server expr:STRING
get_all_where query - SET/REF/PVS_server expr:STRING
get_uuid query - STRING self:REF/PVS_server
"""),
    'PVS_site': (True, r"""
uuid STRING RUNTIME
name_label STRING RUNTIME
name_description STRING RUNTIME
""", r"""
get_record query - RECORD/PVS_site self:REF/PVS_site
get_by_uuid query - REF/PVS_site uuid:STRING
get_by_name_label query - SET/REF/PVS_site label:STRING
get_all query - SET/REF/PVS_site
get_all_records query - MAP/REF/PVS_site/RECORD/PVS_site
get_all_records_where query - MAP/REF/PVS_site/RECORD/PVS_site expr:STRING
get_all_where query - SET/REF/PVS_site expr:STRING
get_uuid query - STRING self:REF/PVS_site
get_name_label query - STRING self:REF/PVS_site
get_name_description query - STRING self:REF/PVS_site
"""),
    'Rate_limit': (True, r"""
uuid STRING RUNTIME
name_label STRING RUNTIME
name_description STRING RUNTIME
""", r"""
get_record query - RECORD/Rate_limit self:REF/Rate_limit
get_by_uuid query - REF/Rate_limit uuid:STRING
get_by_name_label query - SET/REF/Rate_limit label:STRING
get_all query - SET/REF/Rate_limit
get_all_records query - MAP/REF/Rate_limit/RECORD/Rate_limit
get_all_records_where query - MAP/REF/Rate_limit/RECORD/Rate_limit expr:STRING
get_all_where query - SET/REF/Rate_limit expr:STRING
get_uuid query - STRING self:REF/Rate_limit
get_name_label query - STRING self:REF/Rate_limit
get_name_description query - STRING self:REF/Rate_limit
"""),
    'Repository': (True, r"""
uuid STRING RUNTIME
name_label STRING RUNTIME
name_description STRING RUNTIME
""", r"""
get_record query - RECORD/Repository self:REF/Repository
get_by_uuid query - REF/Repository uuid:STRING
get_by_name_label query - SET/REF/Repository label:STRING
get_all query - SET/REF/Repository
get_all_records query - MAP/REF/Repository/RECORD/Repository
get_all_records_where query - MAP/REF/Repository/RECORD/Repository expr:STRING
get_all_where query - SET/REF/Repository expr:STRING
get_uuid query - STRING self:REF/Repository
get_name_label query - STRING self:REF/Repository
get_name_description query - STRING self:REF/Repository
"""),
    'SDN_controller': (True, r"""
uuid STRING RUNTIME
""", r"""
get_record query - RECORD/SDN_controller self:REF/SDN_controller
get_by_uuid query - REF/SDN_controller uuid:STRING
get_all query - SET/REF/SDN_controller
get_all_records query - MAP/REF/SDN_controller/RECORD/SDN_controller
get_all_records_where query - MAP/REF/SDN_controller/RECORD/SDN_controller expr:STRING
get_all_where query - SET/REF/SDN_controller expr:STRING
get_uuid query - STRING self:REF/SDN_controller
"""),
    'secret': (True, r"""
uuid STRING RUNTIME
""", r"""
get_record query - RECORD/secret self:REF/secret
get_by_uuid query - REF/secret uuid:STRING
get_all query - SET/REF/secret
get_all_records query - MAP/REF/secret/RECORD/secret
get_all_records_where query - MAP/REF/secret/RECORD/secret expr:STRING
get_all_where query - SET/REF/secret expr:STRING
get_uuid query - STRING self:REF/secret
"""),
    'sr_stat': (True, r"""
uuid STRING RUNTIME
""", r"""
get_record query - RECORD/sr_stat self:REF/sr_stat
get_by_uuid query - REF/sr_stat uuid:STRING
get_all query - SET/REF/sr_stat
get_all_records query - MAP/REF/sr_stat/RECORD/sr_stat
get_all_records_where query - MAP/REF/sr_stat/RECORD/sr_stat expr:STRING
get_all_where query - SET/REF/sr_stat expr:STRING
get_uuid query - STRING self:REF/sr_stat
"""),
    'tunnel': (True, r"""
uuid STRING RUNTIME
""", r"""
get_record query - RECORD/tunnel self:REF/tunnel
get_by_uuid query - REF/tunnel uuid:STRING
get_all query - SET/REF/tunnel
get_all_records query - MAP/REF/tunnel/RECORD/tunnel
get_all_records_where query - MAP/REF/tunnel/RECORD/tunnel expr:STRING
get_all_where query - SET/REF/tunnel expr:STRING
get_uuid query - STRING self:REF/tunnel
"""),
    'VBD_metrics': (True, r"""
uuid STRING RUNTIME
""", r"""
get_record query - RECORD/VBD_metrics self:REF/VBD_metrics
get_by_uuid query - REF/VBD_metrics uuid:STRING
get_all query - SET/REF/VBD_metrics
get_all_records query - MAP/REF/VBD_metrics/RECORD/VBD_metrics
get_all_records_where query - MAP/REF/VBD_metrics/RECORD/VBD_metrics expr:STRING
get_all_where query - SET/REF/VBD_metrics expr:STRING
get_uuid query - STRING self:REF/VBD_metrics
"""),
    'vdi_nbd_server_info': (True, r"""
exportname STRING RUNTIME
address STRING RUNTIME
port INT RUNTIME
cert STRING RUNTIME
subject STRING RUNTIME
""", r"""
get_record query - RECORD/vdi_nbd_server_info self:REF/vdi_nbd_server_info
get_by_uuid query - REF/vdi_nbd_server_info uuid:STRING
get_all query - SET/REF/vdi_nbd_server_info
get_all_records query - MAP/REF/vdi_nbd_server_info/RECORD/vdi_nbd_server_info
get_all_records_where query - MAP/REF/vdi_nbd_server_info/RECORD/vdi_nbd_server_info expr:STRING
get_all_where query - SET/REF/vdi_nbd_server_info expr:STRING
get_exportname query - STRING self:REF/vdi_nbd_server_info
get_address query - STRING self:REF/vdi_nbd_server_info
get_port query - INT self:REF/vdi_nbd_server_info
get_cert query - STRING self:REF/vdi_nbd_server_info
get_subject query - STRING self:REF/vdi_nbd_server_info
"""),
    'VGPU': (True, r"""
uuid STRING RUNTIME
""", r"""
get_record query - RECORD/VGPU self:REF/VGPU
get_by_uuid query - REF/VGPU uuid:STRING
get_all query - SET/REF/VGPU
get_all_records query - MAP/REF/VGPU/RECORD/VGPU
get_all_records_where query - MAP/REF/VGPU/RECORD/VGPU expr:STRING
get_all_where query - SET/REF/VGPU expr:STRING
get_uuid query - STRING self:REF/VGPU
"""),
    'VGPU_type': (True, r"""
uuid STRING RUNTIME
""", r"""
get_record query - RECORD/VGPU_type self:REF/VGPU_type
get_by_uuid query - REF/VGPU_type uuid:STRING
get_all query - SET/REF/VGPU_type
get_all_records query - MAP/REF/VGPU_type/RECORD/VGPU_type
get_all_records_where query - MAP/REF/VGPU_type/RECORD/VGPU_type expr:STRING
get_all_where query - SET/REF/VGPU_type expr:STRING
get_uuid query - STRING self:REF/VGPU_type
"""),
    'VIF_metrics': (True, r"""
uuid STRING RUNTIME
""", r"""
get_record query - RECORD/VIF_metrics self:REF/VIF_metrics
get_by_uuid query - REF/VIF_metrics uuid:STRING
get_all query - SET/REF/VIF_metrics
get_all_records query - MAP/REF/VIF_metrics/RECORD/VIF_metrics
get_all_records_where query - MAP/REF/VIF_metrics/RECORD/VIF_metrics expr:STRING
get_all_where query - SET/REF/VIF_metrics expr:STRING
get_uuid query - STRING self:REF/VIF_metrics
"""),
    'VM_appliance': (True, r"""
uuid STRING RUNTIME
name_label STRING RUNTIME
name_description STRING RUNTIME
""", r"""
get_record query - RECORD/VM_appliance self:REF/VM_appliance
get_by_uuid query - REF/VM_appliance uuid:STRING
get_by_name_label query - SET/REF/VM_appliance label:STRING
get_all query - SET/REF/VM_appliance
get_all_records query - MAP/REF/VM_appliance/RECORD/VM_appliance
get_all_records_where query - MAP/REF/VM_appliance/RECORD/VM_appliance expr:STRING
get_all_where query - SET/REF/VM_appliance expr:STRING
get_uuid query - STRING self:REF/VM_appliance
get_name_label query - STRING self:REF/VM_appliance
get_name_description query - STRING self:REF/VM_appliance
"""),
    'VMPP': (True, r"""
uuid STRING RUNTIME
name_label STRING RUNTIME
name_description STRING RUNTIME
""", r"""
get_record query - RECORD/VMPP self:REF/VMPP
get_by_uuid query - REF/VMPP uuid:STRING
get_by_name_label query - SET/REF/VMPP label:STRING
get_all query - SET/REF/VMPP
get_all_records query - MAP/REF/VMPP/RECORD/VMPP
get_all_records_where query - MAP/REF/VMPP/RECORD/VMPP expr:STRING
get_all_where query - SET/REF/VMPP expr:STRING
get_uuid query - STRING self:REF/VMPP
get_name_label query - STRING self:REF/VMPP
get_name_description query - STRING self:REF/VMPP
"""),
}
