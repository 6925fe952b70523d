// Written by `poe docs` from the classes in pool_master/core/api: change them there.

export type Ref = string;

export interface Enums {
  alert_status: "active" | "resolved" | "informational";
  backup_state: "untested" | "booted" | "failed";
  bond_mode: "balance-slb" | "active-backup" | "lacp";
  certificate_type: "ca" | "host" | "host_internal";
  cls: "VM" | "Host" | "SR" | "Pool" | "VMPP" | "VMSS" | "PVS_proxy" | "VDI" | "Certificate";
  console_protocol: "vt100" | "rfb" | "rdp";
  domain_type: "hvm" | "pv" | "pv_in_pvh" | "pvh" | "unspecified";
  event_operation: "add" | "del" | "mod";
  host_allowed_operations: "provision" | "evacuate" | "shutdown" | "reboot" | "power_on" |
    "vm_start" | "vm_resume" | "vm_migrate" | "apply_updates" | "enable";
  import_mode: "import" | "restore" | "preserve" | "check" | "validation";
  ip_configuration_mode: "None" | "DHCP" | "Static";
  job_purpose: "boot_test" | "conversion" | "restore" | "staging" | "validation";
  moved_disks: "default" | "none" | "running" | "all";
  network_default_locking_mode: "unlocked" | "disabled";
  network_operations: "attaching";
  network_purpose: "nbd" | "insecure_nbd";
  on_boot: "reset" | "persist";
  on_crash_behaviour: "destroy" | "coredump_and_destroy" | "restart" | "coredump_and_restart" |
    "preserve" | "rename_restart";
  on_normal_exit: "destroy" | "restart";
  on_softreboot_behavior: "soft_reboot" | "destroy" | "restart" | "preserve";
  patch_guests: "default" | "migrate" | "move" | "suspend" | "shutdown";
  pci_dom0_access: "enabled" | "disabled" | "disable_on_reboot" | "enable_on_reboot";
  persistence_backend: "xapi";
  placement_policy: "anti_affinity" | "normal" | "affinity" | "strict_anti_affinity" |
    "strict_affinity";
  quiescence: "quiesced" | "halted" | "disabled" | "unavailable" | "failed" | "unknown";
  secureboot_certificates_state: "ok" | "update_available" | "update_on_boot";
  snapshot_purpose: "backup" | "export" | "site_replication";
  storage_operations: "scan" | "destroy" | "forget" | "plug" | "unplug" | "update" | "vdi_create" |
    "vdi_introduce" | "vdi_destroy" | "vdi_resize" | "vdi_clone" | "vdi_snapshot" | "vdi_mirror" |
    "vdi_enable_cbt" | "vdi_disable_cbt" | "vdi_data_destroy" | "vdi_list_changed_blocks" |
    "vdi_set_on_boot" | "pbd_create" | "pbd_destroy";
  task_allowed_operations: "cancel" | "destroy";
  task_status_type: "pending" | "success" | "failure" | "cancelling" | "cancelled";
  tristate_type: "yes" | "no" | "unspecified";
  vbd_mode: "RO" | "RW";
  vbd_operations: "attach" | "eject" | "insert" | "plug" | "unplug" | "unplug_force" | "pause" |
    "unpause";
  vbd_type: "CD" | "Disk" | "Floppy";
  vdi_operations: "clone" | "copy" | "resize" | "resize_online" | "snapshot" | "mirror" | "destroy"
    | "forget" | "update" | "force_unlock" | "generate_config" | "enable_cbt" | "disable_cbt" |
    "data_destroy" | "list_changed_blocks" | "set_on_boot" | "blocked";
  vdi_type: "system" | "user" | "ephemeral" | "suspend" | "crashdump" | "ha_statefile" | "metadata"
    | "redo_log" | "rrd" | "pvs_cache" | "cbt_metadata";
  vif_locking_mode: "network_default" | "locked" | "unlocked" | "disabled";
  vif_operations: "attach" | "plug" | "unplug";
  vm_operations: "snapshot" | "clone" | "copy" | "create_template" | "revert" | "checkpoint" |
    "snapshot_with_quiesce" | "provision" | "start" | "start_on" | "pause" | "unpause" |
    "clean_shutdown" | "clean_reboot" | "hard_shutdown" | "power_state_reset" | "hard_reboot" |
    "suspend" | "csvm" | "resume" | "resume_on" | "pool_migrate" | "migrate_send" |
    "get_boot_record" | "send_sysrq" | "send_trigger" | "query_services" | "shutdown" |
    "call_plugin" | "changing_memory_live" | "awaiting_memory_live" | "changing_dynamic_range" |
    "changing_static_range" | "changing_memory_limits" | "changing_shadow_memory" |
    "changing_shadow_memory_live" | "changing_VCPUs" | "changing_VCPUs_live" | "changing_NVRAM" |
    "assert_operation_valid" | "data_source_op" | "update_allowed_operations" | "make_into_template"
    | "import" | "export" | "metadata_export" | "reverting" | "destroy" | "create_vtpm";
  vm_power_state: "Halted" | "Paused" | "Running" | "Suspended";
  vm_uefi_mode: "setup" | "user";
  vmss_frequency: "hourly" | "daily" | "weekly";
  vmss_type: "snapshot" | "checkpoint" | "snapshot_with_quiesce";
  vtpm_operations: "destroy";
  vusb_operations: "attach" | "plug" | "unplug";
}

export interface Records {
  session: {
    "uuid": string;
    "this_host": Ref;
    "this_user": Ref;
    "last_active": string;
    "pool": boolean;
    "other_config": Record<string, string>;
    "is_local_superuser": boolean;
    "subject": Ref;
    "validation_time": string;
    "auth_user_name": string;
    "originator": string;
    "rbac_permissions": string[];
    "must_enrol_totp": boolean;
    "auth_user_sid": string;
    "tasks": Ref[];
    "parent": Ref;
    "client_certificate": boolean;
  };
  event: {
    "id": number;
    "timestamp": string;
    "object_class": string;
    "operation": Enums["event_operation"];
    "reference": string;
    "obj_uuid": string;
  };
  pool: {
    "uuid": string;
    "name_label": string;
    "name_description": string;
    "master": Ref;
    "default_SR": Ref;
    "suspend_image_SR": Ref;
    "crash_dump_SR": Ref;
    "heartbeat_SR": Ref;
    "relocated_directories": Record<string, string>;
    "other_config": Record<string, string>;
    "tags": string[];
    "gui_config": Record<string, string>;
    "health_check_config": Record<string, string>;
    "ha_allow_overcommit": boolean;
    "wlb_enabled": boolean;
    "policy_no_vendor_device": boolean;
    "live_patching_disabled": boolean;
    "is_psr_pending": boolean;
    "migration_compression": boolean;
    "ha_enabled": boolean;
    "ha_configuration": Record<string, string>;
    "ha_host_failures_to_tolerate": number;
    "ha_plan_exists_for": number;
    "ha_overcommitted": boolean;
    "ha_paused_until": string;
    "ha_awaited_hosts": Ref[];
    "unconfirmed_hosts": Ref[];
    "retention_hold": string;
    "software_update": Record<string, string>;
    "machines": Record<string, Record<string, string>>;
    "machine_shutdowns": Record<string, number>;
    "time_zone": string;
    "http_proxy": Record<string, string>;
    "totp_required": boolean;
    "coordinator_bias": boolean;
    "backup_owner": string;
    "backup_schedule": Record<string, string>;
    "backup_schedules": Record<string, Record<string, string>>;
    "state_backups": Record<string, Record<string, string>>;
    "cpu_info": Record<string, string>;
    "last_validation": Record<string, string>;
    "ha_statefiles": string[];
    "ha_cluster_stack": string;
    "blobs": Record<string, string>;
    "wlb_url": string;
    "wlb_username": string;
    "wlb_verify_cert": boolean;
    "redo_log_enabled": boolean;
    "redo_log_vdi": Ref;
    "vswitch_controller": string;
    "restrictions": Record<string, string>;
    "metadata_VDIs": Ref[];
    "allowed_operations": string[];
    "current_operations": Record<string, string>;
    "guest_agent_config": Record<string, string>;
    "igmp_snooping_enabled": boolean;
    "uefi_certificates": string;
    "custom_uefi_certificates": string;
    "tls_verification_enabled": boolean;
    "repositories": Ref[];
    "client_certificate_auth_enabled": boolean;
    "client_certificate_auth_name": string;
    "repository_proxy_url": string;
    "repository_proxy_username": string;
    "repository_proxy_password": Ref;
    "local_auth_max_threads": number;
    "ext_auth_max_threads": number;
    "telemetry_uuid": Ref;
    "telemetry_frequency": string;
    "telemetry_next_collection": string;
    "last_update_sync": string;
    "update_sync_frequency": string;
    "update_sync_day": number;
    "update_sync_enabled": boolean;
  };
  host: {
    "uuid": string;
    "name_label": string;
    "name_description": string;
    "enabled": boolean;
    "is_unreachable": boolean;
    "is_unresponsive": boolean;
    "is_fencing_requested": boolean;
    "has_watchdog": boolean;
    "kernel_watchdog": Record<string, string>;
    "virtualization": Record<string, string>;
    "memory_overhead": number;
    "memory_unmanaged": number;
    "software_version": Record<string, string>;
    "other_config": Record<string, string>;
    "capabilities": string[];
    "iscsi_iqn": string;
    "cpu_info": Record<string, string>;
    "bios_strings": Record<string, string>;
    "hostname": string;
    "address": string;
    "metrics": Ref;
    "suspend_image_sr": Ref;
    "crash_dump_sr": Ref;
    "logging": Record<string, string>;
    "tags": string[];
    "guest_VCPUs_params": Record<string, string>;
    "multipathing": boolean;
    "supported_bootloaders": string[];
    "patch_status": Record<string, string>;
    "PCIs": Ref[];
    "PUSBs": Ref[];
    "resident_VMs": Ref[];
    "control_domain": Ref;
    "allowed_operations": Enums["host_allowed_operations"][];
    "PBDs": Ref[];
    "current_operations": Record<string, Enums["host_allowed_operations"]>;
    "failback_VMs": Ref[];
    "pending_power_action": string;
    "conditions": Record<string, Record<string, string>>;
    "host_CPUs": Ref[];
    "certificates": Ref[];
    "PIFs": Ref[];
    "external_auth_type": string;
    "external_auth_service_name": string;
    "external_auth_configuration": Record<string, string>;
    "API_version_vendor": string;
    "API_version_vendor_implementation": Record<string, string>;
    "API_version_major": number;
    "API_version_minor": number;
    "cpu_configuration": Record<string, string>;
    "sched_policy": string;
    "crashdumps": Ref[];
    "patches": Ref[];
    "updates": Ref[];
    "license_params": Record<string, string>;
    "ha_statefiles": string[];
    "ha_network_peers": string[];
    "blobs": Record<string, string>;
    "edition": string;
    "license_server": Record<string, string>;
    "power_on_mode": string;
    "power_on_config": Record<string, string>;
    "local_cache_sr": Ref;
    "chipset_info": Record<string, string>;
    "PGPUs": Ref[];
    "ssl_legacy": boolean;
    "display": string;
    "virtual_hardware_platform_versions": number[];
    "updates_requiring_reboot": Ref[];
    "features": Ref[];
    "uefi_certificates": string;
    "editions": string[];
    "pending_guidances": string[];
    "pending_guidances_recommended": string[];
    "pending_guidances_full": string[];
    "tls_verification_enabled": boolean;
    "last_software_update": string;
    "https_only": boolean;
    "latest_synced_updates_applied": string;
    "numa_affinity_policy": string;
    "last_update_hash": string;
  };
  host_metrics: {
    "uuid": string;
    "memory_total": number;
    "memory_free": number;
    "live": boolean;
    "last_updated": string;
    "other_config": Record<string, string>;
  };
  host_cpu: {
    "uuid": string;
    "host": Ref;
    "number": number;
    "other_config": Record<string, string>;
    "vendor": string;
    "speed": number;
    "modelname": string;
    "family": number;
    "model": number;
    "stepping": string;
    "flags": string;
    "features": string;
    "utilisation": number;
  };
  Certificate: {
    "uuid": string;
    "not_before": string;
    "not_after": string;
    "fingerprint_sha256": string;
    "fingerprint_sha1": string;
    "fingerprint": string;
    "host": Ref;
    "name": string;
    "type": Enums["certificate_type"];
  };
  PIF: {
    "uuid": string;
    "device": string;
    "network": Ref;
    "host": Ref;
    "MAC": string;
    "MTU": number;
    "VLAN": number;
    "physical": boolean;
    "currently_attached": boolean;
    "metrics": Ref;
    "IP": string;
    "netmask": string;
    "other_config": Record<string, string>;
    "VLAN_master_of": Ref;
    "bond_slave_of": Ref;
    "management": boolean;
    "bond_master_of": Ref[];
    "VLAN_slave_of": Ref[];
    "ip_configuration_mode": Enums["ip_configuration_mode"];
    "gateway": string;
    "DNS": string;
    "disallow_unplug": boolean;
    "tunnel_access_PIF_of": Ref[];
    "tunnel_transport_PIF_of": Ref[];
    "ipv6_configuration_mode": Enums["ip_configuration_mode"];
    "IPv6": string[];
    "ipv6_gateway": string;
    "primary_address_type": string;
    "managed": boolean;
    "properties": Record<string, string>;
    "capabilities": string[];
    "igmp_snooping_status": string;
    "sriov_physical_PIF_of": Ref[];
    "sriov_logical_PIF_of": Ref[];
    "PCI": Ref;
  };
  PIF_metrics: {
    "uuid": string;
    "carrier": boolean;
    "speed": number;
    "duplex": boolean;
    "last_updated": string;
    "other_config": Record<string, string>;
    "io_read_kbs": number;
    "io_write_kbs": number;
    "vendor_id": string;
    "vendor_name": string;
    "device_id": string;
    "device_name": string;
    "pci_bus_path": string;
  };
  VM: {
    "uuid": string;
    "power_state": Enums["vm_power_state"];
    "current_operations": Record<string, Enums["vm_operations"]>;
    "resident_on": Ref;
    "scheduled_to_be_resident_on": Ref;
    "suspend_VDI": Ref;
    "domid": number;
    "last_boot_CPU_flags": Record<string, string>;
    "is_control_domain": boolean;
    "is_default_template": boolean;
    "is_a_snapshot": boolean;
    "snapshot_of": Ref;
    "snapshot_time": string;
    "snapshot_info": Record<string, string>;
    "snapshot_quiescence": Enums["quiescence"];
    "parent": Ref;
    "metrics": Ref;
    "guest_metrics": Ref;
    "memory_target": number;
    "memory_overcommit": number;
    "consoles": Ref[];
    "attached_PCIs": Ref[];
    "VUSBs": Ref[];
    "groups": Ref[];
    "snapshot_schedule": Ref;
    "replicates": string;
    "restored_from": string;
    "catalog_image": string;
    "catalog_checksum": string;
    "awaits_manual_start": boolean;
    "user_version": number;
    "is_a_template": boolean;
    "affinity": Ref;
    "memory_static_max": number;
    "memory_dynamic_max": number;
    "memory_dynamic_min": number;
    "memory_static_min": number;
    "VCPUs_params": Record<string, string>;
    "VCPUs_max": number;
    "VCPUs_at_startup": number;
    "actions_after_shutdown": Enums["on_normal_exit"];
    "actions_after_reboot": Enums["on_normal_exit"];
    "actions_after_crash": Enums["on_crash_behaviour"];
    "PV_bootloader": string;
    "PV_kernel": string;
    "PV_ramdisk": string;
    "PV_args": string;
    "PV_bootloader_args": string;
    "PV_legacy_args": string;
    "HVM_boot_policy": string;
    "HVM_boot_params": Record<string, string>;
    "platform": Record<string, string>;
    "PCI_bus": string;
    "other_config": Record<string, string>;
    "recommendations": string;
    "name_label": string;
    "name_description": string;
    "suspend_SR": Ref;
    "ha_restart_priority": string;
    "ha_always_run": boolean;
    "order": number;
    "start_delay": number;
    "shutdown_delay": number;
    "xenstore_data": Record<string, string>;
    "blocked_operations": Partial<Record<Enums["vm_operations"], string>>;
    "tags": string[];
    "actions_after_softreboot": Enums["on_softreboot_behavior"];
    "hardware_platform_version": number;
    "HVM_shadow_multiplier": number;
    "has_vendor_device": boolean;
    "domain_type": Enums["domain_type"];
    "NVRAM": Record<string, string>;
    "bios_strings": Record<string, string>;
    "generation_id": string;
    "quiesce": boolean;
    "job": Record<string, string>;
    "working_snapshot": Record<string, string>;
    "held_replica": Record<string, string>;
    "staged_restore": Record<string, string>;
    "failover_request": Record<string, string>;
    "secureboot_certificates_state": Enums["secureboot_certificates_state"];
    "lost_disks": Record<string, string>;
    "domarch": string;
    "allowed_operations": Enums["vm_operations"][];
    "VBDs": Ref[];
    "VTPMs": Ref[];
    "crash_dumps": Ref[];
    "memory_overhead": number;
    "VIFs": Ref[];
    "snapshots": Ref[];
    "replication": Record<string, string>;
    "site_replication": Record<string, string>;
    "children": Ref[];
    "is_vmss_snapshot": boolean;
    "pending_changes": Record<string, string>;
    "requires_reboot": boolean;
    "VGPUs": Ref[];
    "transportable_snapshot_id": string;
    "snapshot_metadata": string;
    "blobs": Record<string, string>;
    "protection_policy": Ref;
    "appliance": Ref;
    "version": number;
    "reference_label": string;
    "last_booted_record": string;
    "pending_guidances": string[];
    "pending_guidances_recommended": string[];
    "pending_guidances_full": string[];
  };
  VM_metrics: {
    "uuid": string;
    "memory_actual": number;
    "VCPUs_number": number;
    "start_time": string;
    "install_time": string;
    "last_updated": string;
    "other_config": Record<string, string>;
    "hvm": boolean;
    "nested_virt": boolean;
    "nomigrate": boolean;
    "current_domain_type": Enums["domain_type"];
    "VCPUs_CPU": Record<string, number>;
    "VCPUs_params": Record<string, string>;
    "VCPUs_flags": Record<string, string[]>;
    "VCPUs_utilisation": Record<string, number>;
    "state": string[];
  };
  VM_guest_metrics: {
    "uuid": string;
    "os_version": Record<string, string>;
    "PV_drivers_version": Record<string, string>;
    "PV_drivers_up_to_date": boolean;
    "networks": Record<string, string>;
    "other": Record<string, string>;
    "last_updated": string;
    "other_config": Record<string, string>;
    "live": boolean;
    "can_use_hotplug_vbd": Enums["tristate_type"];
    "can_use_hotplug_vif": Enums["tristate_type"];
    "PV_drivers_detected": boolean;
    "memory": Record<string, string>;
    "disks": Record<string, string>;
  };
  message: {
    "uuid": string;
    "name": string;
    "priority": number;
    "cls": Enums["cls"];
    "obj_uuid": string;
    "timestamp": string;
    "body": string;
    "about": string;
    "status": Enums["alert_status"];
    "resolved_at": string;
  };
  VM_group: {
    "uuid": string;
    "name_label": string;
    "name_description": string;
    "placement": Enums["placement_policy"];
    "VMs": Ref[];
  };
  VMSS: {
    "uuid": string;
    "last_run_time": string;
    "type": Enums["vmss_type"];
    "frequency": Enums["vmss_frequency"];
    "name_label": string;
    "name_description": string;
    "enabled": boolean;
    "retained_snapshots": number;
    "schedule": Record<string, string>;
    "time_zone": string;
    "VMs": Ref[];
  };
  VM_backup: {
    "uuid": string;
    "VM_uuid": string;
    "schedule": string;
    "name_label": string;
    "backups": Record<string, Enums["backup_state"]>;
    "details": Record<string, Record<string, string>>;
    "scrubbed": string;
    "scrub_due": string;
    "VM_destroyed": boolean;
  };
  VTPM: {
    "uuid": string;
    "VM": Ref;
    "is_unique": boolean;
    "allowed_operations": Enums["vtpm_operations"][];
    "current_operations": Record<string, Enums["vtpm_operations"]>;
    "backend": Ref;
    "persistence_backend": Enums["persistence_backend"];
    "is_protected": boolean;
  };
  PCI: {
    "uuid": string;
    "host": Ref;
    "dependencies": Ref[];
    "is_present": boolean;
    "passthrough_enabled": boolean;
    "PCI_group": Ref;
    "attached_VMs": Ref[];
    "other_config": Record<string, string>;
    "pci_id": string;
    "class_id": string;
    "class_name": string;
    "vendor_id": string;
    "vendor_name": string;
    "device_id": string;
    "device_name": string;
    "driver_name": string;
    "serial": string;
    "iommu_group": number;
    "physical_function_id": string;
    "obstacle": string;
    "obstacle_address": string;
    "obstacle_user": string;
    "subsystem_vendor_name": string;
    "subsystem_device_name": string;
  };
  PCI_group: {
    "uuid": string;
    "name_label": string;
    "name_description": string;
    "PCIs": Ref[];
  };
  PUSB: {
    "uuid": string;
    "host": Ref;
    "USB_group": Ref;
    "path": string;
    "vendor_id": string;
    "product_id": string;
    "vendor_desc": string;
    "product_desc": string;
    "serial": string;
    "version": string;
    "description": string;
    "speed": number;
    "passthrough_enabled": boolean;
    "other_config": Record<string, string>;
  };
  USB_group: {
    "uuid": string;
    "name_label": string;
    "name_description": string;
    "other_config": Record<string, string>;
    "PUSBs": Ref[];
    "VUSBs": Ref[];
  };
  VUSB: {
    "uuid": string;
    "VM": Ref;
    "USB_group": Ref;
    "other_config": Record<string, string>;
    "currently_attached": boolean;
    "allowed_operations": Enums["vusb_operations"][];
    "current_operations": Record<string, Enums["vusb_operations"]>;
  };
  network: {
    "uuid": string;
    "is_being_deleted": boolean;
    "job": Record<string, string>;
    "name_label": string;
    "name_description": string;
    "MTU": number;
    "other_config": Record<string, string>;
    "bridge": string;
    "managed": boolean;
    "tags": string[];
    "purpose": Enums["network_purpose"][];
    "default_locking_mode": Enums["network_default_locking_mode"];
    "default_security_groups": string[];
    "VIFs": Ref[];
    "PIFs": Ref[];
    "is_private": boolean;
    "allowed_operations": Enums["network_operations"][];
    "current_operations": Record<string, Enums["network_operations"]>;
    "blobs": Record<string, string>;
    "assigned_ips": Record<string, string>;
  };
  security_group: {
    "uuid": string;
    "name_label": string;
    "name_description": string;
    "rules": string[];
  };
  Bond: {
    "uuid": string;
    "master": Ref;
    "slaves": Ref[];
    "mode": Enums["bond_mode"];
    "other_config": Record<string, string>;
    "primary_slave": Ref;
    "properties": Record<string, string>;
    "links_up": number;
    "auto_update_mac": boolean;
  };
  VLAN: {
    "uuid": string;
    "tagged_PIF": Ref;
    "untagged_PIF": Ref;
    "tag": number;
    "other_config": Record<string, string>;
  };
  VIF: {
    "uuid": string;
    "MAC_autogenerated": boolean;
    "currently_attached": boolean;
    "device": string;
    "network": Ref;
    "VM": Ref;
    "MAC": string;
    "MTU": number;
    "other_config": Record<string, string>;
    "qos_algorithm_type": string;
    "qos_algorithm_params": Record<string, string>;
    "qos_self_imposed": boolean;
    "locking_mode": Enums["vif_locking_mode"];
    "ipv4_allowed": string[];
    "ipv6_allowed": string[];
    "trunks": number[];
    "security_groups": string[];
    "disconnected": boolean;
    "frame_filter_exempt": boolean;
    "frame_filter_allowed": string[];
    "allowed_operations": Enums["vif_operations"][];
    "current_operations": Record<string, Enums["vif_operations"]>;
    "status_code": number;
    "status_detail": string;
    "runtime_properties": Record<string, string>;
    "qos_supported_algorithms": string[];
    "metrics": Ref;
    "ipv4_configuration_mode": Enums["ip_configuration_mode"];
    "ipv4_addresses": string[];
    "ipv4_gateway": string;
    "ipv6_configuration_mode": Enums["ip_configuration_mode"];
    "ipv6_addresses": string[];
    "ipv6_gateway": string;
  };
  console: {
    "uuid": string;
    "protocol": Enums["console_protocol"];
    "VM": Ref;
    "other_config": Record<string, string>;
    "location": string;
  };
  SR: {
    "uuid": string;
    "name_label": string;
    "name_description": string;
    "current_operations": Record<string, Enums["storage_operations"]>;
    "physical_utilisation": number;
    "physical_size": number;
    "type": string;
    "content_type": string;
    "shared": boolean;
    "other_config": Record<string, string>;
    "tags": string[];
    "sm_config": Record<string, string>;
    "lacks_reservations": boolean;
    "space_reserve": number;
    "allowed_operations": Enums["storage_operations"][];
    "VDIs": Ref[];
    "PBDs": Ref[];
    "virtual_allocation": number;
    "has_files": boolean;
    "data_loss": string;
    "blobs": Record<string, string>;
    "local_cache_enabled": boolean;
    "introduced_by": Ref;
    "clustered": boolean;
    "is_tools_sr": boolean;
  };
  SM: {
    "uuid": string;
    "type": string;
    "other_config": Record<string, string>;
    "name_label": string;
    "name_description": string;
    "configuration": Record<string, string>;
    "features": Record<string, number>;
    "capabilities": string[];
    "vendor": string;
    "copyright": string;
    "version": string;
    "required_api_version": string;
    "driver_filename": string;
    "required_cluster_stack": string[];
  };
  PBD: {
    "uuid": string;
    "host": Ref;
    "SR": Ref;
    "device_config": Record<string, string>;
    "currently_attached": boolean;
    "paths": Record<string, boolean>;
    "other_config": Record<string, string>;
  };
  VDI: {
    "uuid": string;
    "current_operations": Record<string, Enums["vdi_operations"]>;
    "physical_utilisation": number;
    "location": string;
    "managed": boolean;
    "missing": boolean;
    "parent": Ref;
    "is_a_snapshot": boolean;
    "snapshot_of": Ref;
    "snapshot_time": string;
    "cbt_enabled": boolean;
    "on_boot": Enums["on_boot"];
    "job": Record<string, string>;
    "SR": Ref;
    "virtual_size": number;
    "type": Enums["vdi_type"];
    "sharable": boolean;
    "read_only": boolean;
    "other_config": Record<string, string>;
    "name_label": string;
    "name_description": string;
    "xenstore_data": Record<string, string>;
    "sm_config": Record<string, string>;
    "tags": string[];
    "allowed_operations": Enums["vdi_operations"][];
    "VBDs": Ref[];
    "snapshots": Ref[];
    "crash_dumps": Ref[];
    "storage_lock": boolean;
    "allow_caching": boolean;
    "metadata_of_pool": Ref;
    "metadata_latest": boolean;
    "is_tools_iso": boolean;
  };
  crashdump: {
    "uuid": string;
    "VM": Ref;
    "VDI": Ref;
    "other_config": Record<string, string>;
  };
  VBD: {
    "uuid": string;
    "device": string;
    "currently_attached": boolean;
    "VM": Ref;
    "VDI": Ref;
    "userdevice": string;
    "bootable": boolean;
    "mode": Enums["vbd_mode"];
    "type": Enums["vbd_type"];
    "empty": boolean;
    "other_config": Record<string, string>;
    "qos_algorithm_type": string;
    "qos_algorithm_params": Record<string, string>;
    "qos_self_imposed": boolean;
    "unpluggable": boolean;
    "exclude_from_backups": boolean;
    "allowed_operations": Enums["vbd_operations"][];
    "current_operations": Record<string, Enums["vbd_operations"]>;
    "storage_lock": boolean;
    "status_code": number;
    "status_detail": string;
    "runtime_properties": Record<string, string>;
    "qos_supported_algorithms": string[];
    "metrics": Ref;
  };
  task: {
    "uuid": string;
    "name_label": string;
    "name_description": string;
    "created": string;
    "finished": string;
    "status": Enums["task_status_type"];
    "resident_on": Ref;
    "progress": number;
    "remaining_bytes": number;
    "throttle_percent": number;
    "bytes_per_second": number;
    "remaining_seconds": number;
    "type": string;
    "result": string;
    "error_info": string[];
    "other_config": Record<string, string>;
    "subtask_of": Ref;
    "allowed_operations": Enums["task_allowed_operations"][];
    "current_operations": Record<string, Enums["task_allowed_operations"]>;
    "subtasks": Ref[];
    "is_client_managed": boolean;
    "VM": Ref;
    "backtrace": string;
  };
  role: {
    "uuid": string;
    "name_label": string;
    "name_description": string;
    "subroles": Ref[];
    "is_internal": boolean;
  };
  subject: {
    "uuid": string;
    "is_token": boolean;
    "is_consumer": boolean;
    "is_service_account": boolean;
    "scope": string[];
    "subject_identifier": string;
    "other_config": Record<string, string>;
    "roles": Ref[];
    "is_group": boolean;
    "has_password": boolean;
    "has_totp": boolean;
    "valid_until": string;
  };
  blob: {
    "uuid": string;
    "name_label": string;
    "name_description": string;
  };
  Caller: {
    "uuid": string;
    "name_label": string;
    "name_description": string;
  };
  Cluster: {
    "uuid": string;
  };
  Cluster_host: {
    "uuid": string;
  };
  DR_task: {
    "uuid": string;
  };
  Driver_variant: {
    "uuid": string;
  };
  Feature: {
    "uuid": string;
    "name_label": string;
    "name_description": string;
  };
  GPU_group: {
    "uuid": string;
    "name_label": string;
    "name_description": string;
  };
  host_crashdump: {
    "uuid": string;
  };
  Host_driver: {
    "uuid": string;
  };
  host_patch: {
    "uuid": string;
    "name_label": string;
    "name_description": string;
  };
  LVHD: {
    "uuid": string;
  };
  network_sriov: {
    "uuid": string;
  };
  Observer: {
    "uuid": string;
    "name_label": string;
    "name_description": string;
  };
  PGPU: {
    "uuid": string;
  };
  pool_patch: {
    "uuid": string;
    "name_label": string;
    "name_description": string;
  };
  pool_update: {
    "uuid": string;
    "name_label": string;
    "name_description": string;
  };
  probe_result: {
    "uuid": string;
  };
  PVS_cache_storage: {
    "uuid": string;
  };
  PVS_proxy: {
    "uuid": string;
  };
  PVS_server: {
    "uuid": string;
  };
  PVS_site: {
    "uuid": string;
    "name_label": string;
    "name_description": string;
  };
  Rate_limit: {
    "uuid": string;
    "name_label": string;
    "name_description": string;
  };
  Repository: {
    "uuid": string;
    "name_label": string;
    "name_description": string;
  };
  SDN_controller: {
    "uuid": string;
  };
  secret: {
    "uuid": string;
  };
  sr_stat: {
    "uuid": string;
  };
  tunnel: {
    "uuid": string;
  };
  VBD_metrics: {
    "uuid": string;
  };
  vdi_nbd_server_info: {
    "exportname": string;
    "address": string;
    "port": number;
    "cert": string;
    "subject": string;
  };
  VGPU: {
    "uuid": string;
  };
  VGPU_type: {
    "uuid": string;
  };
  VIF_metrics: {
    "uuid": string;
  };
  VM_appliance: {
    "uuid": string;
    "name_label": string;
    "name_description": string;
  };
  VMPP: {
    "uuid": string;
    "name_label": string;
    "name_description": string;
  };
}
