"""The enumerations and records of the API.

Written by `poe docs` from the API's data model: change it there.
"""

# fmt: off
# ruff: noqa

from typing import Literal, TypedDict

AlertStatus = Literal['active', 'resolved', 'informational']
BackupState = Literal['untested', 'booted', 'failed']
BondMode = Literal['balance-slb', 'active-backup', 'lacp']
CertificateType = Literal['ca', 'host', 'host_internal']
Cls = Literal['VM', 'Host', 'SR', 'Pool', 'VMPP', 'VMSS', 'PVS_proxy', 'VDI', 'Certificate']
ConsoleProtocol = Literal['vt100', 'rfb', 'rdp']
DomainType = Literal['hvm', 'pv', 'pv_in_pvh', 'pvh', 'unspecified']
EventOperation = Literal['add', 'del', 'mod']
HostAllowedOperations = Literal['provision', 'evacuate', 'shutdown', 'reboot', 'power_on', 'vm_start', 'vm_resume', 'vm_migrate', 'apply_updates', 'enable']
ImportMode = Literal['import', 'restore', 'preserve', 'check', 'validation']
IpConfigurationMode = Literal['None', 'DHCP', 'Static']
JobPurpose = Literal['boot_test', 'conversion', 'restore', 'staging', 'validation']
MovedDisks = Literal['default', 'none', 'running', 'all']
NetworkDefaultLockingMode = Literal['unlocked', 'disabled']
NetworkOperations = Literal['attaching']
NetworkPurpose = Literal['nbd', 'insecure_nbd']
OnBoot = Literal['reset', 'persist']
OnCrashBehaviour = Literal['destroy', 'coredump_and_destroy', 'restart', 'coredump_and_restart', 'preserve', 'rename_restart']
OnNormalExit = Literal['destroy', 'restart']
OnSoftrebootBehavior = Literal['soft_reboot', 'destroy', 'restart', 'preserve']
PatchGuests = Literal['default', 'migrate', 'move', 'suspend', 'shutdown']
PciDom0Access = Literal['enabled', 'disabled', 'disable_on_reboot', 'enable_on_reboot']
PersistenceBackend = Literal['xapi']
PlacementPolicy = Literal['anti_affinity', 'normal', 'affinity', 'strict_anti_affinity', 'strict_affinity']
Quiescence = Literal['quiesced', 'halted', 'disabled', 'unavailable', 'failed', 'unknown']
SecurebootCertificatesState = Literal['ok', 'update_available', 'update_on_boot']
SnapshotPurpose = Literal['backup', 'export', 'site_replication']
StorageOperations = Literal['scan', 'destroy', 'forget', 'plug', 'unplug', 'update', 'vdi_create', 'vdi_introduce', 'vdi_destroy', 'vdi_resize', 'vdi_clone', 'vdi_snapshot', 'vdi_mirror', 'vdi_enable_cbt', 'vdi_disable_cbt', 'vdi_data_destroy', 'vdi_list_changed_blocks', 'vdi_set_on_boot', 'pbd_create', 'pbd_destroy']
TaskAllowedOperations = Literal['cancel', 'destroy']
TaskStatusType = Literal['pending', 'success', 'failure', 'cancelling', 'cancelled']
TristateType = Literal['yes', 'no', 'unspecified']
VbdMode = Literal['RO', 'RW']
VbdOperations = Literal['attach', 'eject', 'insert', 'plug', 'unplug', 'unplug_force', 'pause', 'unpause']
VbdType = Literal['CD', 'Disk', 'Floppy']
VdiOperations = Literal['clone', 'copy', 'resize', 'resize_online', 'snapshot', 'mirror', 'destroy', 'forget', 'update', 'force_unlock', 'generate_config', 'enable_cbt', 'disable_cbt', 'data_destroy', 'list_changed_blocks', 'set_on_boot', 'blocked']
VdiType = Literal['system', 'user', 'ephemeral', 'suspend', 'crashdump', 'ha_statefile', 'metadata', 'redo_log', 'rrd', 'pvs_cache', 'cbt_metadata']
VifLockingMode = Literal['network_default', 'locked', 'unlocked', 'disabled']
VifOperations = Literal['attach', 'plug', 'unplug']
VmOperations = Literal['snapshot', 'clone', 'copy', 'create_template', 'revert', 'checkpoint', 'snapshot_with_quiesce', 'provision', 'start', 'start_on', 'pause', 'unpause', 'clean_shutdown', 'clean_reboot', 'hard_shutdown', 'power_state_reset', 'hard_reboot', 'suspend', 'csvm', 'resume', 'resume_on', 'pool_migrate', 'migrate_send', 'get_boot_record', 'send_sysrq', 'send_trigger', 'query_services', 'shutdown', 'call_plugin', 'changing_memory_live', 'awaiting_memory_live', 'changing_dynamic_range', 'changing_static_range', 'changing_memory_limits', 'changing_shadow_memory', 'changing_shadow_memory_live', 'changing_VCPUs', 'changing_VCPUs_live', 'changing_NVRAM', 'assert_operation_valid', 'data_source_op', 'update_allowed_operations', 'make_into_template', 'import', 'export', 'metadata_export', 'reverting', 'destroy', 'create_vtpm']
VmPowerState = Literal['Halted', 'Paused', 'Running', 'Suspended']
VmUefiMode = Literal['setup', 'user']
VmssFrequency = Literal['hourly', 'daily', 'weekly']
VmssType = Literal['snapshot', 'checkpoint', 'snapshot_with_quiesce']
VtpmOperations = Literal['destroy']
VusbOperations = Literal['attach', 'plug', 'unplug']

SessionRecord = TypedDict('SessionRecord', {
    'uuid': str,
    'this_host': str,
    'this_user': str,
    'last_active': str,
    'pool': bool,
    'other_config': dict[str, str],
    'is_local_superuser': bool,
    'subject': str,
    'validation_time': str,
    'auth_user_name': str,
    'originator': str,
    'rbac_permissions': list[str],
    'must_enrol_totp': bool,
    'auth_user_sid': str,
    'tasks': list[str],
    'parent': str,
    'client_certificate': bool,
})

EventRecord = TypedDict('EventRecord', {
    'id': int,
    'timestamp': str,
    'object_class': str,
    'operation': EventOperation,
    'reference': str,
    'obj_uuid': str,
})

PoolRecord = TypedDict('PoolRecord', {
    'uuid': str,
    'name_label': str,
    'name_description': str,
    'master': str,
    'default_SR': str,
    'suspend_image_SR': str,
    'crash_dump_SR': str,
    'heartbeat_SR': str,
    'relocated_directories': dict[str, str],
    'other_config': dict[str, str],
    'tags': list[str],
    'gui_config': dict[str, str],
    'health_check_config': dict[str, str],
    'ha_allow_overcommit': bool,
    'wlb_enabled': bool,
    'policy_no_vendor_device': bool,
    'live_patching_disabled': bool,
    'is_psr_pending': bool,
    'migration_compression': bool,
    'ha_enabled': bool,
    'ha_configuration': dict[str, str],
    'ha_host_failures_to_tolerate': int,
    'ha_plan_exists_for': int,
    'ha_overcommitted': bool,
    'ha_paused_until': str,
    'ha_awaited_hosts': list[str],
    'unconfirmed_hosts': list[str],
    'retention_hold': str,
    'software_update': dict[str, str],
    'machines': dict[str, dict[str, str]],
    'machine_shutdowns': dict[str, int],
    'time_zone': str,
    'http_proxy': dict[str, str],
    'totp_required': bool,
    'coordinator_bias': bool,
    'backup_owner': str,
    'backup_schedule': dict[str, str],
    'backup_schedules': dict[str, dict[str, str]],
    'state_backups': dict[str, dict[str, str]],
    'cpu_info': dict[str, str],
    'last_validation': dict[str, str],
    'ha_statefiles': list[str],
    'ha_cluster_stack': str,
    'blobs': dict[str, str],
    'wlb_url': str,
    'wlb_username': str,
    'wlb_verify_cert': bool,
    'redo_log_enabled': bool,
    'redo_log_vdi': str,
    'vswitch_controller': str,
    'restrictions': dict[str, str],
    'metadata_VDIs': list[str],
    'allowed_operations': list[str],
    'current_operations': dict[str, str],
    'guest_agent_config': dict[str, str],
    'igmp_snooping_enabled': bool,
    'uefi_certificates': str,
    'custom_uefi_certificates': str,
    'tls_verification_enabled': bool,
    'repositories': list[str],
    'client_certificate_auth_enabled': bool,
    'client_certificate_auth_name': str,
    'repository_proxy_url': str,
    'repository_proxy_username': str,
    'repository_proxy_password': str,
    'local_auth_max_threads': int,
    'ext_auth_max_threads': int,
    'telemetry_uuid': str,
    'telemetry_frequency': str,
    'telemetry_next_collection': str,
    'last_update_sync': str,
    'update_sync_frequency': str,
    'update_sync_day': int,
    'update_sync_enabled': bool,
})

HostRecord = TypedDict('HostRecord', {
    'uuid': str,
    'name_label': str,
    'name_description': str,
    'enabled': bool,
    'is_unreachable': bool,
    'is_unresponsive': bool,
    'is_fencing_requested': bool,
    'has_watchdog': bool,
    'kernel_watchdog': dict[str, str],
    'virtualization': dict[str, str],
    'memory_overhead': int,
    'memory_unmanaged': int,
    'software_version': dict[str, str],
    'other_config': dict[str, str],
    'capabilities': list[str],
    'iscsi_iqn': str,
    'cpu_info': dict[str, str],
    'bios_strings': dict[str, str],
    'hostname': str,
    'address': str,
    'metrics': str,
    'suspend_image_sr': str,
    'crash_dump_sr': str,
    'logging': dict[str, str],
    'tags': list[str],
    'guest_VCPUs_params': dict[str, str],
    'multipathing': bool,
    'supported_bootloaders': list[str],
    'patch_status': dict[str, str],
    'PCIs': list[str],
    'PUSBs': list[str],
    'resident_VMs': list[str],
    'control_domain': str,
    'allowed_operations': list[HostAllowedOperations],
    'PBDs': list[str],
    'current_operations': dict[str, HostAllowedOperations],
    'failback_VMs': list[str],
    'pending_power_action': str,
    'conditions': dict[str, dict[str, str]],
    'host_CPUs': list[str],
    'certificates': list[str],
    'PIFs': list[str],
    'external_auth_type': str,
    'external_auth_service_name': str,
    'external_auth_configuration': dict[str, str],
    'API_version_vendor': str,
    'API_version_vendor_implementation': dict[str, str],
    'API_version_major': int,
    'API_version_minor': int,
    'cpu_configuration': dict[str, str],
    'sched_policy': str,
    'crashdumps': list[str],
    'patches': list[str],
    'updates': list[str],
    'license_params': dict[str, str],
    'ha_statefiles': list[str],
    'ha_network_peers': list[str],
    'blobs': dict[str, str],
    'edition': str,
    'license_server': dict[str, str],
    'power_on_mode': str,
    'power_on_config': dict[str, str],
    'local_cache_sr': str,
    'chipset_info': dict[str, str],
    'PGPUs': list[str],
    'ssl_legacy': bool,
    'display': str,
    'virtual_hardware_platform_versions': list[int],
    'updates_requiring_reboot': list[str],
    'features': list[str],
    'uefi_certificates': str,
    'editions': list[str],
    'pending_guidances': list[str],
    'pending_guidances_recommended': list[str],
    'pending_guidances_full': list[str],
    'tls_verification_enabled': bool,
    'last_software_update': str,
    'https_only': bool,
    'latest_synced_updates_applied': str,
    'numa_affinity_policy': str,
    'last_update_hash': str,
})

HostMetricsRecord = TypedDict('HostMetricsRecord', {
    'uuid': str,
    'memory_total': int,
    'memory_free': int,
    'live': bool,
    'last_updated': str,
    'other_config': dict[str, str],
})

HostCpuRecord = TypedDict('HostCpuRecord', {
    'uuid': str,
    'host': str,
    'number': int,
    'other_config': dict[str, str],
    'vendor': str,
    'speed': int,
    'modelname': str,
    'family': int,
    'model': int,
    'stepping': str,
    'flags': str,
    'features': str,
    'utilisation': float,
})

CertificateRecord = TypedDict('CertificateRecord', {
    'uuid': str,
    'not_before': str,
    'not_after': str,
    'fingerprint_sha256': str,
    'fingerprint_sha1': str,
    'fingerprint': str,
    'host': str,
    'name': str,
    'type': CertificateType,
})

PifRecord = TypedDict('PifRecord', {
    'uuid': str,
    'device': str,
    'network': str,
    'host': str,
    'MAC': str,
    'MTU': int,
    'VLAN': int,
    'physical': bool,
    'currently_attached': bool,
    'metrics': str,
    'IP': str,
    'netmask': str,
    'other_config': dict[str, str],
    'VLAN_master_of': str,
    'bond_slave_of': str,
    'management': bool,
    'bond_master_of': list[str],
    'VLAN_slave_of': list[str],
    'ip_configuration_mode': IpConfigurationMode,
    'gateway': str,
    'DNS': str,
    'disallow_unplug': bool,
    'tunnel_access_PIF_of': list[str],
    'tunnel_transport_PIF_of': list[str],
    'ipv6_configuration_mode': IpConfigurationMode,
    'IPv6': list[str],
    'ipv6_gateway': str,
    'primary_address_type': str,
    'managed': bool,
    'properties': dict[str, str],
    'capabilities': list[str],
    'igmp_snooping_status': str,
    'sriov_physical_PIF_of': list[str],
    'sriov_logical_PIF_of': list[str],
    'PCI': str,
})

PifMetricsRecord = TypedDict('PifMetricsRecord', {
    'uuid': str,
    'carrier': bool,
    'speed': int,
    'duplex': bool,
    'last_updated': str,
    'other_config': dict[str, str],
    'io_read_kbs': float,
    'io_write_kbs': float,
    'vendor_id': str,
    'vendor_name': str,
    'device_id': str,
    'device_name': str,
    'pci_bus_path': str,
})

VmRecord = TypedDict('VmRecord', {
    'uuid': str,
    'power_state': VmPowerState,
    'current_operations': dict[str, VmOperations],
    'resident_on': str,
    'scheduled_to_be_resident_on': str,
    'suspend_VDI': str,
    'domid': int,
    'last_boot_CPU_flags': dict[str, str],
    'is_control_domain': bool,
    'is_default_template': bool,
    'is_a_snapshot': bool,
    'snapshot_of': str,
    'snapshot_time': str,
    'snapshot_info': dict[str, str],
    'snapshot_quiescence': Quiescence,
    'parent': str,
    'metrics': str,
    'guest_metrics': str,
    'memory_target': int,
    'memory_overcommit': int,
    'consoles': list[str],
    'attached_PCIs': list[str],
    'VUSBs': list[str],
    'groups': list[str],
    'snapshot_schedule': str,
    'replicates': str,
    'restored_from': str,
    'catalog_image': str,
    'catalog_checksum': str,
    'awaits_manual_start': bool,
    'user_version': int,
    'is_a_template': bool,
    'affinity': str,
    'memory_static_max': int,
    'memory_dynamic_max': int,
    'memory_dynamic_min': int,
    'memory_static_min': int,
    'VCPUs_params': dict[str, str],
    'VCPUs_max': int,
    'VCPUs_at_startup': int,
    'actions_after_shutdown': OnNormalExit,
    'actions_after_reboot': OnNormalExit,
    'actions_after_crash': OnCrashBehaviour,
    'PV_bootloader': str,
    'PV_kernel': str,
    'PV_ramdisk': str,
    'PV_args': str,
    'PV_bootloader_args': str,
    'PV_legacy_args': str,
    'HVM_boot_policy': str,
    'HVM_boot_params': dict[str, str],
    'platform': dict[str, str],
    'PCI_bus': str,
    'other_config': dict[str, str],
    'recommendations': str,
    'name_label': str,
    'name_description': str,
    'suspend_SR': str,
    'ha_restart_priority': str,
    'ha_always_run': bool,
    'order': int,
    'start_delay': int,
    'shutdown_delay': int,
    'xenstore_data': dict[str, str],
    'blocked_operations': dict[str, str],
    'tags': list[str],
    'actions_after_softreboot': OnSoftrebootBehavior,
    'hardware_platform_version': int,
    'HVM_shadow_multiplier': float,
    'has_vendor_device': bool,
    'domain_type': DomainType,
    'NVRAM': dict[str, str],
    'bios_strings': dict[str, str],
    'generation_id': str,
    'quiesce': bool,
    'job': dict[str, str],
    'working_snapshot': dict[str, str],
    'held_replica': dict[str, str],
    'staged_restore': dict[str, str],
    'failover_request': dict[str, str],
    'secureboot_certificates_state': SecurebootCertificatesState,
    'lost_disks': dict[str, str],
    'domarch': str,
    'allowed_operations': list[VmOperations],
    'VBDs': list[str],
    'VTPMs': list[str],
    'crash_dumps': list[str],
    'memory_overhead': int,
    'VIFs': list[str],
    'snapshots': list[str],
    'replication': dict[str, str],
    'site_replication': dict[str, str],
    'children': list[str],
    'is_vmss_snapshot': bool,
    'pending_changes': dict[str, str],
    'requires_reboot': bool,
    'VGPUs': list[str],
    'transportable_snapshot_id': str,
    'snapshot_metadata': str,
    'blobs': dict[str, str],
    'protection_policy': str,
    'appliance': str,
    'version': int,
    'reference_label': str,
    'last_booted_record': str,
    'pending_guidances': list[str],
    'pending_guidances_recommended': list[str],
    'pending_guidances_full': list[str],
})

VmMetricsRecord = TypedDict('VmMetricsRecord', {
    'uuid': str,
    'memory_actual': int,
    'VCPUs_number': int,
    'start_time': str,
    'install_time': str,
    'last_updated': str,
    'other_config': dict[str, str],
    'hvm': bool,
    'nested_virt': bool,
    'nomigrate': bool,
    'current_domain_type': DomainType,
    'VCPUs_CPU': dict[str, int],
    'VCPUs_params': dict[str, str],
    'VCPUs_flags': dict[str, list[str]],
    'VCPUs_utilisation': dict[str, float],
    'state': list[str],
})

VmGuestMetricsRecord = TypedDict('VmGuestMetricsRecord', {
    'uuid': str,
    'os_version': dict[str, str],
    'PV_drivers_version': dict[str, str],
    'PV_drivers_up_to_date': bool,
    'networks': dict[str, str],
    'other': dict[str, str],
    'last_updated': str,
    'other_config': dict[str, str],
    'live': bool,
    'can_use_hotplug_vbd': TristateType,
    'can_use_hotplug_vif': TristateType,
    'PV_drivers_detected': bool,
    'memory': dict[str, str],
    'disks': dict[str, str],
})

MessageRecord = TypedDict('MessageRecord', {
    'uuid': str,
    'name': str,
    'priority': int,
    'cls': Cls,
    'obj_uuid': str,
    'timestamp': str,
    'body': str,
    'about': str,
    'status': AlertStatus,
    'resolved_at': str,
})

VmGroupRecord = TypedDict('VmGroupRecord', {
    'uuid': str,
    'name_label': str,
    'name_description': str,
    'placement': PlacementPolicy,
    'VMs': list[str],
})

VmssRecord = TypedDict('VmssRecord', {
    'uuid': str,
    'last_run_time': str,
    'type': VmssType,
    'frequency': VmssFrequency,
    'name_label': str,
    'name_description': str,
    'enabled': bool,
    'retained_snapshots': int,
    'schedule': dict[str, str],
    'time_zone': str,
    'VMs': list[str],
})

VmBackupRecord = TypedDict('VmBackupRecord', {
    'uuid': str,
    'VM_uuid': str,
    'schedule': str,
    'name_label': str,
    'backups': dict[str, BackupState],
    'details': dict[str, dict[str, str]],
    'scrubbed': str,
    'scrub_due': str,
    'VM_destroyed': bool,
})

VtpmRecord = TypedDict('VtpmRecord', {
    'uuid': str,
    'VM': str,
    'is_unique': bool,
    'allowed_operations': list[VtpmOperations],
    'current_operations': dict[str, VtpmOperations],
    'backend': str,
    'persistence_backend': PersistenceBackend,
    'is_protected': bool,
})

PciRecord = TypedDict('PciRecord', {
    'uuid': str,
    'host': str,
    'dependencies': list[str],
    'is_present': bool,
    'passthrough_enabled': bool,
    'PCI_group': str,
    'attached_VMs': list[str],
    'other_config': dict[str, str],
    'pci_id': str,
    'class_id': str,
    'class_name': str,
    'vendor_id': str,
    'vendor_name': str,
    'device_id': str,
    'device_name': str,
    'driver_name': str,
    'serial': str,
    'iommu_group': int,
    'physical_function_id': str,
    'obstacle': str,
    'obstacle_address': str,
    'obstacle_user': str,
    'subsystem_vendor_name': str,
    'subsystem_device_name': str,
})

PciGroupRecord = TypedDict('PciGroupRecord', {
    'uuid': str,
    'name_label': str,
    'name_description': str,
    'PCIs': list[str],
})

PusbRecord = TypedDict('PusbRecord', {
    'uuid': str,
    'host': str,
    'USB_group': str,
    'path': str,
    'vendor_id': str,
    'product_id': str,
    'vendor_desc': str,
    'product_desc': str,
    'serial': str,
    'version': str,
    'description': str,
    'speed': float,
    'passthrough_enabled': bool,
    'other_config': dict[str, str],
})

UsbGroupRecord = TypedDict('UsbGroupRecord', {
    'uuid': str,
    'name_label': str,
    'name_description': str,
    'other_config': dict[str, str],
    'PUSBs': list[str],
    'VUSBs': list[str],
})

VusbRecord = TypedDict('VusbRecord', {
    'uuid': str,
    'VM': str,
    'USB_group': str,
    'other_config': dict[str, str],
    'currently_attached': bool,
    'allowed_operations': list[VusbOperations],
    'current_operations': dict[str, VusbOperations],
})

NetworkRecord = TypedDict('NetworkRecord', {
    'uuid': str,
    'is_being_deleted': bool,
    'job': dict[str, str],
    'name_label': str,
    'name_description': str,
    'MTU': int,
    'other_config': dict[str, str],
    'bridge': str,
    'managed': bool,
    'tags': list[str],
    'purpose': list[NetworkPurpose],
    'default_locking_mode': NetworkDefaultLockingMode,
    'default_security_groups': list[str],
    'VIFs': list[str],
    'PIFs': list[str],
    'is_private': bool,
    'allowed_operations': list[NetworkOperations],
    'current_operations': dict[str, NetworkOperations],
    'blobs': dict[str, str],
    'assigned_ips': dict[str, str],
})

SecurityGroupRecord = TypedDict('SecurityGroupRecord', {
    'uuid': str,
    'name_label': str,
    'name_description': str,
    'rules': list[str],
})

BondRecord = TypedDict('BondRecord', {
    'uuid': str,
    'master': str,
    'slaves': list[str],
    'mode': BondMode,
    'other_config': dict[str, str],
    'primary_slave': str,
    'properties': dict[str, str],
    'links_up': int,
    'auto_update_mac': bool,
})

VlanRecord = TypedDict('VlanRecord', {
    'uuid': str,
    'tagged_PIF': str,
    'untagged_PIF': str,
    'tag': int,
    'other_config': dict[str, str],
})

VifRecord = TypedDict('VifRecord', {
    'uuid': str,
    'MAC_autogenerated': bool,
    'currently_attached': bool,
    'device': str,
    'network': str,
    'VM': str,
    'MAC': str,
    'MTU': int,
    'other_config': dict[str, str],
    'qos_algorithm_type': str,
    'qos_algorithm_params': dict[str, str],
    'qos_self_imposed': bool,
    'locking_mode': VifLockingMode,
    'ipv4_allowed': list[str],
    'ipv6_allowed': list[str],
    'trunks': list[int],
    'security_groups': list[str],
    'disconnected': bool,
    'frame_filter_exempt': bool,
    'frame_filter_allowed': list[str],
    'allowed_operations': list[VifOperations],
    'current_operations': dict[str, VifOperations],
    'status_code': int,
    'status_detail': str,
    'runtime_properties': dict[str, str],
    'qos_supported_algorithms': list[str],
    'metrics': str,
    'ipv4_configuration_mode': IpConfigurationMode,
    'ipv4_addresses': list[str],
    'ipv4_gateway': str,
    'ipv6_configuration_mode': IpConfigurationMode,
    'ipv6_addresses': list[str],
    'ipv6_gateway': str,
})

ConsoleRecord = TypedDict('ConsoleRecord', {
    'uuid': str,
    'protocol': ConsoleProtocol,
    'VM': str,
    'other_config': dict[str, str],
    'location': str,
})

SrRecord = TypedDict('SrRecord', {
    'uuid': str,
    'name_label': str,
    'name_description': str,
    'current_operations': dict[str, StorageOperations],
    'physical_utilisation': int,
    'physical_size': int,
    'type': str,
    'content_type': str,
    'shared': bool,
    'other_config': dict[str, str],
    'tags': list[str],
    'sm_config': dict[str, str],
    'lacks_reservations': bool,
    'space_reserve': int,
    'allowed_operations': list[StorageOperations],
    'VDIs': list[str],
    'PBDs': list[str],
    'virtual_allocation': int,
    'has_files': bool,
    'data_loss': str,
    'blobs': dict[str, str],
    'local_cache_enabled': bool,
    'introduced_by': str,
    'clustered': bool,
    'is_tools_sr': bool,
})

SmRecord = TypedDict('SmRecord', {
    'uuid': str,
    'type': str,
    'other_config': dict[str, str],
    'name_label': str,
    'name_description': str,
    'configuration': dict[str, str],
    'features': dict[str, int],
    'capabilities': list[str],
    'vendor': str,
    'copyright': str,
    'version': str,
    'required_api_version': str,
    'driver_filename': str,
    'required_cluster_stack': list[str],
})

PbdRecord = TypedDict('PbdRecord', {
    'uuid': str,
    'host': str,
    'SR': str,
    'device_config': dict[str, str],
    'currently_attached': bool,
    'paths': dict[str, bool],
    'other_config': dict[str, str],
})

VdiRecord = TypedDict('VdiRecord', {
    'uuid': str,
    'current_operations': dict[str, VdiOperations],
    'physical_utilisation': int,
    'location': str,
    'managed': bool,
    'missing': bool,
    'parent': str,
    'is_a_snapshot': bool,
    'snapshot_of': str,
    'snapshot_time': str,
    'cbt_enabled': bool,
    'on_boot': OnBoot,
    'job': dict[str, str],
    'SR': str,
    'virtual_size': int,
    'type': VdiType,
    'sharable': bool,
    'read_only': bool,
    'other_config': dict[str, str],
    'name_label': str,
    'name_description': str,
    'xenstore_data': dict[str, str],
    'sm_config': dict[str, str],
    'tags': list[str],
    'allowed_operations': list[VdiOperations],
    'VBDs': list[str],
    'snapshots': list[str],
    'crash_dumps': list[str],
    'storage_lock': bool,
    'allow_caching': bool,
    'metadata_of_pool': str,
    'metadata_latest': bool,
    'is_tools_iso': bool,
})

CrashdumpRecord = TypedDict('CrashdumpRecord', {
    'uuid': str,
    'VM': str,
    'VDI': str,
    'other_config': dict[str, str],
})

VbdRecord = TypedDict('VbdRecord', {
    'uuid': str,
    'device': str,
    'currently_attached': bool,
    'VM': str,
    'VDI': str,
    'userdevice': str,
    'bootable': bool,
    'mode': VbdMode,
    'type': VbdType,
    'empty': bool,
    'other_config': dict[str, str],
    'qos_algorithm_type': str,
    'qos_algorithm_params': dict[str, str],
    'qos_self_imposed': bool,
    'unpluggable': bool,
    'exclude_from_backups': bool,
    'allowed_operations': list[VbdOperations],
    'current_operations': dict[str, VbdOperations],
    'storage_lock': bool,
    'status_code': int,
    'status_detail': str,
    'runtime_properties': dict[str, str],
    'qos_supported_algorithms': list[str],
    'metrics': str,
})

TaskRecord = TypedDict('TaskRecord', {
    'uuid': str,
    'name_label': str,
    'name_description': str,
    'created': str,
    'finished': str,
    'status': TaskStatusType,
    'resident_on': str,
    'progress': float,
    'remaining_bytes': int,
    'throttle_percent': int,
    'bytes_per_second': int,
    'remaining_seconds': int,
    'type': str,
    'result': str,
    'error_info': list[str],
    'other_config': dict[str, str],
    'subtask_of': str,
    'allowed_operations': list[TaskAllowedOperations],
    'current_operations': dict[str, TaskAllowedOperations],
    'subtasks': list[str],
    'is_client_managed': bool,
    'VM': str,
    'backtrace': str,
})

RoleRecord = TypedDict('RoleRecord', {
    'uuid': str,
    'name_label': str,
    'name_description': str,
    'subroles': list[str],
    'is_internal': bool,
})

SubjectRecord = TypedDict('SubjectRecord', {
    'uuid': str,
    'is_token': bool,
    'is_consumer': bool,
    'is_service_account': bool,
    'scope': list[str],
    'subject_identifier': str,
    'other_config': dict[str, str],
    'roles': list[str],
    'is_group': bool,
    'has_password': bool,
    'has_totp': bool,
    'valid_until': str,
})

BlobRecord = TypedDict('BlobRecord', {
    'uuid': str,
    'name_label': str,
    'name_description': str,
})

CallerRecord = TypedDict('CallerRecord', {
    'uuid': str,
    'name_label': str,
    'name_description': str,
})

ClusterRecord = TypedDict('ClusterRecord', {
    'uuid': str,
})

ClusterHostRecord = TypedDict('ClusterHostRecord', {
    'uuid': str,
})

DrTaskRecord = TypedDict('DrTaskRecord', {
    'uuid': str,
})

DriverVariantRecord = TypedDict('DriverVariantRecord', {
    'uuid': str,
})

FeatureRecord = TypedDict('FeatureRecord', {
    'uuid': str,
    'name_label': str,
    'name_description': str,
})

GpuGroupRecord = TypedDict('GpuGroupRecord', {
    'uuid': str,
    'name_label': str,
    'name_description': str,
})

HostCrashdumpRecord = TypedDict('HostCrashdumpRecord', {
    'uuid': str,
})

HostDriverRecord = TypedDict('HostDriverRecord', {
    'uuid': str,
})

HostPatchRecord = TypedDict('HostPatchRecord', {
    'uuid': str,
    'name_label': str,
    'name_description': str,
})

LvhdRecord = TypedDict('LvhdRecord', {
    'uuid': str,
})

NetworkSriovRecord = TypedDict('NetworkSriovRecord', {
    'uuid': str,
})

ObserverRecord = TypedDict('ObserverRecord', {
    'uuid': str,
    'name_label': str,
    'name_description': str,
})

PgpuRecord = TypedDict('PgpuRecord', {
    'uuid': str,
})

PoolPatchRecord = TypedDict('PoolPatchRecord', {
    'uuid': str,
    'name_label': str,
    'name_description': str,
})

PoolUpdateRecord = TypedDict('PoolUpdateRecord', {
    'uuid': str,
    'name_label': str,
    'name_description': str,
})

ProbeResultRecord = TypedDict('ProbeResultRecord', {
    'uuid': str,
})

PvsCacheStorageRecord = TypedDict('PvsCacheStorageRecord', {
    'uuid': str,
})

PvsProxyRecord = TypedDict('PvsProxyRecord', {
    'uuid': str,
})

PvsServerRecord = TypedDict('PvsServerRecord', {
    'uuid': str,
})

PvsSiteRecord = TypedDict('PvsSiteRecord', {
    'uuid': str,
    'name_label': str,
    'name_description': str,
})

RateLimitRecord = TypedDict('RateLimitRecord', {
    'uuid': str,
    'name_label': str,
    'name_description': str,
})

RepositoryRecord = TypedDict('RepositoryRecord', {
    'uuid': str,
    'name_label': str,
    'name_description': str,
})

SdnControllerRecord = TypedDict('SdnControllerRecord', {
    'uuid': str,
})

SecretRecord = TypedDict('SecretRecord', {
    'uuid': str,
})

SrStatRecord = TypedDict('SrStatRecord', {
    'uuid': str,
})

TunnelRecord = TypedDict('TunnelRecord', {
    'uuid': str,
})

VbdMetricsRecord = TypedDict('VbdMetricsRecord', {
    'uuid': str,
})

VdiNbdServerInfoRecord = TypedDict('VdiNbdServerInfoRecord', {
    'exportname': str,
    'address': str,
    'port': int,
    'cert': str,
    'subject': str,
})

VgpuRecord = TypedDict('VgpuRecord', {
    'uuid': str,
})

VgpuTypeRecord = TypedDict('VgpuTypeRecord', {
    'uuid': str,
})

VifMetricsRecord = TypedDict('VifMetricsRecord', {
    'uuid': str,
})

VmApplianceRecord = TypedDict('VmApplianceRecord', {
    'uuid': str,
    'name_label': str,
    'name_description': str,
})

VmppRecord = TypedDict('VmppRecord', {
    'uuid': str,
    'name_label': str,
    'name_description': str,
})
