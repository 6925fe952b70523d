"""Test coverage of XenAPI's original VM class: the source of docs/api/coverage.md.

Each cell names a test as `file::function`, relative to tests/, or gives the reason why there is
none after a dash. The four columns show that:

1. the event log stores the field, or the core decides the call;
2. real clients can use it over the wire;
3. libvirt's test driver acts on it;
4. it has an effect on a real QEMU guest.

tests/unit/test_coverage.py checks that every named test exists, and that no field or API method is
missing.
"""

from typing import Final

COLUMNS: Final = ("stored or decided", "on the wire", "libvirt's test driver", "a real guest")
Cells = tuple[str, str, str, str]
_PLACEMENT: Final = "unit/pool_master/core/rules/capacity/test_placement.py::"
_NETWORKS: Final = "unit/pool_master/core/networks/test_networks.py::"
_RECONCILE: Final = "unit/pool_master/core/reconciler/test_reconcile.py::"
_CONFIG: Final = "unit/pool_master/core/vm/test_config.py::"
_LIFECYCLE: Final = "unit/pool_master/core/vm/test_lifecycle.py::"
_E2E: Final = "e2e/sdk/test_sdk_life_cycle.py::"
_LIVE: Final = "unit/pool_master/core/vm/test_live_settings.py::"
_LIVE_E2E: Final = "e2e/sdk/test_sdk_live.py::test_a_running_vm_is_changed_suspended_and_resumed"
_SUSPEND: Final = "unit/pool_master/core/vm/test_suspend.py::"
_CONTRACT: Final = "contract/test_hypervisor_contract.py::"
_TUNING: Final = "contract/test_tuning_contract.py::"
_GUEST: Final = "contract/guests/test_guest_reactions.py::"
_IMAGES: Final = "contract/test_suspend_contract.py::"
_XML: Final = "unit/host_agent/core/domains/test_domain_xml.py::"
_DISKS: Final = "unit/pool_master/core/devices/test_vm_disks.py::"
_CLONING: Final = "unit/pool_master/core/vm/test_cloning.py::"
_RECORD: Final = _E2E + "test_a_created_vm_has_every_field_of_the_class_and_keeps_what_it_was_given"
_WRITTEN: Final = "e2e/sdk/test_sdk_fields.py::test_every_field_returns_the_value_that_was_set"
_ON_A_HOST: Final = _E2E + "test_a_started_vm_runs_on_a_host_and_its_record_says_so"
_SETTER: Final = "unit/pool_master/core/api/test_accessors.py::test_every_setter_of_a_class_stores_what_it_is_given"
_CREATED: Final = _CONFIG + "test_a_created_vm_is_halted_and_has_what_was_asked_for"
_STARTED: Final = _LIFECYCLE + "test_a_started_vm_runs_where_the_host_shows_it"
_GOES_TO_ITS_HOST: Final = _LIFECYCLE + "test_an_operation_on_a_running_vm_goes_to_its_host"
_RUNS: Final = _CONTRACT + "test_a_started_domain_is_in_the_inventory_as_the_answer_said"
_GRUB_BOOTS: Final = (
    "contract/guests/test_pygrub.py::test_a_disk_without_boot_code_boots_with_the_vms_arguments"
)
_BOOTS: Final = _GUEST + "test_linux_reacts_to_every_live_operation"
_REAL: Final = "contract/guests/test_real_boots.py::"
_BOOT_ORDER: Final = _REAL + "test_a_guest_boots_from_the_first_bootable_device_in_its_boot_order"
_DEVICES: Final = "e2e/sdk/test_sdk_devices.py::"
_FREE_DEVICES: Final = (
    _DEVICES + "test_a_device_that_is_taken_is_not_allowed_until_it_is_free_again"
)
_DEMO: Final = "e2e/lab/test_demo.py::test_the_demonstration_on_real_hosts"
_LAB: Final = "e2e/lab/test_lab_guests.py::"
_MOVES: Final = (
    _LAB + "test_a_guest_and_its_disk_move_by_suspension_and_its_clone_has_a_disk_of_its_own"
)
_PLUGGED: Final = _LAB + "test_a_disk_is_hot_plugged_used_immediately_and_unplugged"
_FILES: Final = "e2e/sdk/test_sdk_storage.py::test_the_disk_life_cycle_on_a_file_sr_leaves_no_files"
_REBOOTS: Final = _LAB + "test_a_guest_reboots_with_its_vm_and_is_notified_of_a_clean_shutdown"
_LIVE_CHANGES: Final = _LAB + "test_live_operations_reach_the_guest"
_INERT: Final = "- has no effect on a guest, see vm-fields.md"
_NOT_IN_HYPERVISOR: Final = "- handled by the pool, never passed to a hypervisor"
_NO_BOOT: Final = "- the driver does not boot guests"
_MASK_ONLY: Final = (
    "- only the CPU mask, because weight and cap require a cgroup: "
    f"{_TUNING}test_a_weight_is_not_allowed_without_a_cpu_cgroup"
)
_XML_ONLY: Final = "- only the domain XML is tested: "
_PC_XML: Final = _XML_ONLY + "unit/host_agent/core/domains/test_platform_xml.py::"
_PLATFORM: Final = _PC_XML + "test_platform_keys_set_the_features_the_cpu_flags_and_the_clock"
_NO_EFFECT: Final = (_INERT, _INERT)
_POOL_ONLY: Final = (_NOT_IN_HYPERVISOR, _NOT_IN_HYPERVISOR)

FIELDS: Final[dict[str, Cells]] = {
    "uuid": (_CREATED, _RECORD, _RUNS, _BOOTS),
    "allowed_operations": (
        "unit/pool_master/core/rules/allowed/test_allowed_operations.py::test_allowed_operations_are_in_xenapi_order",
        _E2E + "test_the_advertised_operations_are_the_valid_ones",
        *_POOL_ONLY,
    ),
    "current_operations": (
        _STARTED,
        _E2E + "test_a_running_operation_is_shown_and_allows_only_stronger_ones",
        *_POOL_ONLY,
    ),
    "power_state": (
        _STARTED,
        _E2E + "test_a_paused_vm_does_not_run_until_it_is_unpaused",
        _RUNS,
        _DEMO,
    ),
    "name_label": (
        _SETTER,
        "e2e/sdk/test_sdk_refusals.py::test_names_come_back_as_they_were_given",
        _XML_ONLY + _XML + "test_titles_hold_no_control_characters",
        _BOOT_ORDER,
    ),
    "name_description": (_SETTER, _WRITTEN, *_NO_EFFECT),
    "user_version": (_SETTER, _WRITTEN, *_NO_EFFECT),
    "is_a_template": (
        _CONFIG + "test_a_halted_vm_becomes_a_template_and_a_template_a_vm",
        "e2e/sdk/test_sdk_refusals.py::test_a_template_is_not_started",
        *_POOL_ONLY,
    ),
    "suspend_VDI": (
        "unit/pool_master/core/storage/test_suspend_images.py::"
        "test_the_vdi_exists_from_acceptance_and_is_assigned_once_saved",
        "e2e/sdk/test_sdk_storage.py::test_the_memory_of_a_suspended_vm_is_a_vdi_that_is_deleted_with_it",
        "integration/agent/test_agent_images.py::"
        "test_a_guest_is_suspended_into_an_sr_and_resumed_from_it_elsewhere",
        "contract/storage/test_suspend_storage.py::"
        "test_a_guest_that_was_suspended_to_an_sr_resumes_where_it_stopped",
    ),
    "resident_on": (
        _STARTED,
        _ON_A_HOST,
        _NOT_IN_HYPERVISOR,
        _DEMO,
    ),
    "affinity": (
        _PLACEMENT + "test_affinity_comes_first",
        _WRITTEN,
        *_POOL_ONLY,
    ),
    "memory_static_max": (
        _LIVE + "test_static_bounds_change_while_halted_and_only_then",
        _WRITTEN,
        _XML_ONLY + _XML + "test_memory_and_vcpus_have_a_maximum_and_a_current_value",
        _BOOTS,
    ),
    "memory_dynamic_max": (
        _LIVE + "test_the_balloon_follows_and_then_the_settings",
        _WRITTEN,
        _TUNING + "test_the_balloon_follows_its_target",
        _BOOTS,
    ),
    "memory_dynamic_min": (
        _LIVE + "test_a_higher_minimum_is_reserved_on_acceptance_and_released_on_failure",
        _WRITTEN,
        *_POOL_ONLY,
    ),
    "memory_static_min": (
        _PLACEMENT + "test_a_dynamic_value_is_clamped_into_the_static_range",
        _WRITTEN,
        *_POOL_ONLY,
    ),
    "VCPUs_params": (
        _LIVE + "test_scheduler_parameters_are_applied_and_then_stored",
        _WRITTEN,
        _TUNING + "test_a_weight_is_applied_and_a_bad_one_refused",
        _MASK_ONLY,
    ),
    "VCPUs_max": (
        _CONFIG + "test_vcpus_max_is_only_set_when_halted_and_vcpus_at_startup_whenever",
        _WRITTEN,
        _TUNING + "test_more_vcpus_than_the_maximum_are_refused",
        _BOOTS,
    ),
    "VCPUs_at_startup": (
        _LIVE + "test_vcpus_are_plugged_in_before_the_settings_and_metrics_say_so",
        _WRITTEN,
        _TUNING + "test_vcpus_are_plugged_in_while_it_runs",
        _BOOTS,
    ),
    "actions_after_shutdown": (
        _RECONCILE + "test_a_guest_that_is_to_restart_after_shutdown_starts_on_its_host",
        _WRITTEN,
        _NOT_IN_HYPERVISOR,
        _LAB + "test_a_guest_that_stops_itself_restarts_or_stays_off_as_configured",
    ),
    "actions_after_reboot": (
        _RECONCILE + "test_a_guest_that_is_to_end_at_reboot_is_halted",
        _WRITTEN,
        _XML_ONLY + _XML + "test_a_reboot_resets_or_destroys_the_domain_as_configured",
        _GUEST + "test_a_reset_reboots_in_the_same_domain_and_the_power_button_stops_the_guest",
    ),
    "actions_after_crash": (
        _RECONCILE + "test_a_crash_does_what_the_vm_is_to_do_after_crashes",
        _WRITTEN,
        _XML_ONLY + _XML + "test_libvirt_never_restarts_a_crashed_guest_by_itself",
        "contract/storage/test_suspend_storage.py::"
        "test_the_memory_of_a_guest_that_panicked_is_an_elf_core_file_in_the_sr",
    ),
    "consoles": (
        "unit/pool_master/core/devices/test_consoles.py::test_a_console_url_points_to_the_leader",
        "e2e/sdk/test_consoles.py::test_a_text_console_is_carried_both_ways_until_the_guest_ends",
        "- not supported by the driver",
        "e2e/sdk/test_consoles.py::test_a_real_guest_is_seen_by_connect_and_by_websocket",
    ),
    "VIFs": (
        _NETWORKS + "test_a_vif_is_seen_from_its_vm_and_its_network",
        "e2e/sdk/test_vifs.py::"
        "test_a_guest_starts_with_its_interfaces_and_gets_another_one_while_it_runs",
        _CONTRACT + "test_a_domain_has_the_network_interfaces_of_its_config",
        _LAB + "test_interfaces_are_hot_plugged_and_unplugged",
    ),
    "VBDs": (
        _DISKS + "test_a_domain_has_the_vms_disks_in_the_order_of_their_devices",
        "e2e/sdk/test_sdk_cases.py::"
        "test_adding_or_removing_a_device_causes_one_event_for_it_and_one_for_its_vm",
        _XML_ONLY + _XML + "test_disks_keep_their_order_and_cdroms_get_a_bus_of_their_own",
        _PLUGGED,
    ),
    "crash_dumps": (
        "unit/pool_master/core/recovery/test_crash_dumps.py::test_a_crashed_guest_is_dumped_then_ended_then_started_again",
        "e2e/sdk/test_sdk_storage.py::test_a_guest_that_crashes_leaves_a_crash_dump",
        "integration/agent/test_agent_images.py::"
        "test_a_crashed_guests_memory_is_dumped_into_an_sr_and_its_domain_stays",
        "contract/storage/test_suspend_storage.py::"
        "test_the_memory_of_a_guest_that_panicked_is_an_elf_core_file_in_the_sr",
    ),
    "VTPMs": (
        "unit/pool_master/core/devices/test_vtpm.py::test_a_vtpm_is_the_vms_and_its_next_domain_has_it",
        "e2e/sdk/test_sdk_devices.py::test_a_vm_has_one_vtpm_that_follows_it",
        "- not supported by the driver",
        "contract/guests/test_vtpm.py::test_a_guest_finds_its_tpm; "
        "contract/guests/test_vtpm.py::test_a_guests_tpm_state_persists_until_it_is_discarded",
    ),
    "PV_bootloader": (_SETTER, _WRITTEN, _NO_BOOT, _GRUB_BOOTS),
    "PV_kernel": (_SETTER, _WRITTEN, _NO_BOOT, _BOOTS),
    "PV_ramdisk": (_SETTER, _WRITTEN, _NO_BOOT, _BOOTS),
    "PV_args": (_SETTER, _WRITTEN, _NO_BOOT, _BOOTS),
    "PV_bootloader_args": (_SETTER, _WRITTEN, _NO_BOOT, _GRUB_BOOTS),
    "PV_legacy_args": (_SETTER, _WRITTEN, *_NO_EFFECT),
    "HVM_boot_policy": (
        "unit/pool_master/core/vm/test_settings.py::test_a_setting_is_stored",
        _WRITTEN,
        *_NO_EFFECT,
    ),
    "HVM_boot_params": (
        _SETTER,
        _WRITTEN,
        _XML_ONLY + _XML + "test_firmware_tries_all_disks_drives_and_interfaces_in_the_boot_order",
        _BOOT_ORDER,
    ),
    "platform": (
        _SETTER,
        _WRITTEN,
        _PLATFORM,
        _PLATFORM,
    ),
    "PCI_bus": (
        "unit/pool_master/core/devices/test_pci.py::test_a_card_goes_whole_to_one_vm_until_its_start_fails",
        _WRITTEN,
        "- not supported by the driver",
        "- needs an IOMMU, and is tested on virtual servers",
    ),
    "other_config": (
        _CONFIG + "test_a_created_vm_has_a_mac_seed_that_a_retry_makes_again",
        _WRITTEN,
        *_POOL_ONLY,
    ),
    "domid": (_STARTED, _ON_A_HOST, _RUNS, _RUNS),
    "domarch": (
        _LIFECYCLE + "test_a_running_vm_has_its_hosts_architecture",
        _RECORD,
        *_POOL_ONLY,
    ),
    "last_boot_CPU_flags": (
        _SUSPEND + "test_a_cpu_that_lacks_what_the_guest_was_booted_with_is_refused_unless_forced",
        _ON_A_HOST,
        *_POOL_ONLY,
    ),
    "is_control_domain": ("- always false", _RECORD, *_POOL_ONLY),
    "metrics": (
        _CONFIG + "test_a_created_vm_has_metrics_of_its_own",
        _RECORD,
        *_POOL_ONLY,
    ),
    "guest_metrics": (
        "unit/pool_master/core/apply/test_guest_metrics.py::test_clients_read_the_guest_agent_report",
        _LAB + "test_clients_read_the_data_of_the_guest_agent",
        "integration/agent/test_agent_guests.py::test_guest_metrics_are_reported_once",
        "contract/guests/test_guest_reactions.py::test_linux_reacts_to_every_live_operation",
    ),
    "recommendations": (_SETTER, _WRITTEN, *_NO_EFFECT),
}

_LOOKUPS: Final = (
    "unit/pool_master/core/api/test_accessors.py::test_objects_are_found_by_uuid_by_name_and_all_together",
    "e2e/sdk/test_sdk_refusals.py::test_vms_are_found_by_their_properties",
    *_POOL_ONLY,
)
_PAUSE: Final = _CONTRACT + "test_pause_and_unpause_may_be_repeated"
_OFF: Final = _CONTRACT + "test_a_guest_that_powers_off_is_reported_and_leaves_its_definition"
_DESTROYED: Final = _CONTRACT + "test_a_destroyed_domain_is_gone_and_destroying_it_again_succeeds"
_RESUMED: Final = (
    _IMAGES + "test_a_suspended_guest_is_restored_paused_under_a_new_incarnation",
    "contract/storage/test_suspend_storage.py::test_a_guest_that_was_suspended_to_an_sr_resumes_where_it_stopped",
)
_PAUSED: Final = (
    _GOES_TO_ITS_HOST,
    _E2E + "test_a_paused_vm_does_not_run_until_it_is_unpaused",
    _PAUSE,
    _PAUSE,
)
_REBOOTED: Final = (
    _LIFECYCLE + "test_a_rebooted_vm_is_a_new_incarnation_on_its_host",
    _E2E + "test_a_rebooted_vm_runs_in_a_new_domain_on_the_same_host",
    _E2E + "test_a_rebooted_vm_runs_in_a_new_domain_on_the_same_host",
    _REBOOTS,
)
_BALLOONED: Final = (
    _LIVE + "test_the_balloon_follows_and_then_the_settings",
    _LIVE_E2E,
    _TUNING + "test_the_balloon_follows_its_target",
    _LIVE_CHANGES,
)

METHODS: Final[dict[str, Cells]] = {
    "get_record": (_LOOKUPS[0], _RECORD, *_POOL_ONLY),
    "get_by_uuid": _LOOKUPS,
    "get_by_name_label": _LOOKUPS,
    "get_all": _LOOKUPS,
    "get_all_records": _LOOKUPS,
    "create": (_CREATED, _RECORD, *_POOL_ONLY),
    "destroy": (
        _CONFIG + "test_a_destroyed_vm_leaves_nothing",
        _E2E + "test_a_destroyed_vm_is_gone_with_all_its_dependent_objects",
        *_POOL_ONLY,
    ),
    "clone": (
        _CLONING + "test_a_clone_is_a_new_vm_with_disks_of_its_own_on_a_common_base",
        _FILES,
        _FILES,
        _MOVES,
    ),
    "copy": (
        _CLONING + "test_a_copy_shares_nothing",
        _FILES,
        _FILES,
        "e2e/lab/test_ceph_guests.py::test_a_guest_keeps_what_it_wrote_to_a_ceph_over_migration_copy_and_restart",
    ),
    "provision": (
        _CLONING + "test_a_template_is_provisioned_with_its_disks",
        _DEVICES + "test_a_template_is_provisioned_with_the_disks_that_it_lists",
        "e2e/sdk/test_cancelled_storage.py::test_copies_of_real_files_are_all_or_nothing_whenever_they_are_cancelled",
        "- its disks are created as by VDI.create, and a guest uses such a disk in " + _PLUGGED,
    ),
    "start": (
        _LIFECYCLE + "test_start_chooses_the_host_with_the_most_free_memory",
        _E2E + "test_a_started_vm_runs_on_a_host_and_its_record_says_so",
        _RUNS,
        _BOOTS,
    ),
    "start_on": (
        _LIFECYCLE + "test_start_on_accepts_the_next_incarnation_on_that_host",
        _E2E + "test_start_on_starts_on_that_host",
        _RUNS,
        _DEMO,
    ),
    "pause": _PAUSED,
    "unpause": _PAUSED,
    "clean_shutdown": (
        _GOES_TO_ITS_HOST,
        _E2E + "test_a_stopped_vm_is_halted_and_resident_on_no_host",
        _OFF,
        _REBOOTS,
    ),
    "clean_reboot": _REBOOTED,
    "hard_shutdown": (
        _GOES_TO_ITS_HOST,
        _E2E + "test_a_stopped_vm_is_halted_and_resident_on_no_host",
        _DESTROYED,
        _MOVES,
    ),
    "power_state_reset": (
        "unit/pool_master/core/recovery/test_reset.py::test_a_vm_is_reset_once_its_host_is_lost",
        _E2E + "test_the_state_of_a_vm_on_a_living_host_is_not_reset; "
        "e2e/lab/test_demo.py::test_the_demonstration_on_simulated_hosts_and_a_second_one_on_the_same_pool",
        _NOT_IN_HYPERVISOR,
        _DEMO,
    ),
    "hard_reboot": _REBOOTED,
    "suspend": (
        _SUSPEND + "test_a_suspend_is_recorded_after_the_host_has_saved_and_stopped_the_guest",
        _LIVE_E2E,
        _RESUMED[0],
        _MOVES,
    ),
    "resume": (
        _SUSPEND + "test_a_host_that_dies_before_the_log_has_the_domain_leaves_the_image",
        _LIVE_E2E,
        *_RESUMED,
    ),
    "resume_on": (
        _SUSPEND + "test_a_resume_runs_only_after_the_log_has_its_domain",
        _LIVE_E2E,
        _RESUMED[0],
        _MOVES,
    ),
    "pool_migrate": (
        "unit/pool_master/core/migration/test_hand_over.py::test_the_source_sends_and_the_destination_resumes_the_guest",
        _E2E + "test_a_migrated_vm_continues_elsewhere_as_the_same_run",
        "- the driver cannot migrate: "
        + _CONTRACT
        + "test_a_hypervisor_that_cannot_migrate_reports_that",
        _DEMO,
    ),
    "set_VCPUs_number_live": (
        _LIVE + "test_vcpus_are_plugged_in_before_the_settings_and_metrics_say_so",
        _LIVE_E2E,
        _TUNING + "test_vcpus_are_plugged_in_while_it_runs",
        _LIVE_CHANGES,
    ),
    "add_to_VCPUs_params_live": (
        _LIVE + "test_scheduler_parameters_are_applied_and_then_stored",
        _LIVE_E2E,
        _TUNING + "test_a_weight_is_applied_and_a_bad_one_refused",
        _MASK_ONLY,
    ),
    "set_memory_dynamic_max_live": _BALLOONED,
    "set_memory_dynamic_min_live": _BALLOONED,
    "send_sysrq": (
        _LIVE + "test_a_sysrq_key_reaches_the_host_and_changes_nothing_in_the_log",
        _LIVE_E2E,
        _TUNING + "test_keys_and_triggers_leave_the_domain_as_it_is_and_unknown_ones_are_refused",
        _GUEST + "test_linux_reacts_to_every_live_operation; " + _LIVE_CHANGES,
    ),
    "send_trigger": (
        _LIVE + "test_a_trigger_reaches_the_host",
        _LIVE_E2E,
        _TUNING + "test_the_power_trigger_is_the_power_button",
        _GUEST + "test_linux_reacts_to_every_live_operation; " + _LIVE_CHANGES,
    ),
    "get_boot_record": (
        _LIVE + "test_the_boot_record_has_the_settings_of_the_last_boot",
        _LIVE_E2E,
        *_POOL_ONLY,
    ),
    "assert_operation_valid": (
        "unit/pool_master/core/rules/allowed/test_allowed_operations.py::test_clients_can_ask_whether_an_operation_would_be_refused",
        _E2E + "test_the_advertised_operations_are_the_valid_ones",
        *_POOL_ONLY,
    ),
    "update_allowed_operations": (
        _CONFIG + "test_recomputing_allowed_operations_only_checks_the_vm",
        _DEVICES + "test_allowed_values_are_current_before_and_after_they_are_recomputed",
        *_POOL_ONLY,
    ),
    "get_allowed_VBD_devices": (
        _DISKS + "test_a_vbd_gets_the_lowest_free_device",
        _FREE_DEVICES,
        *_POOL_ONLY,
    ),
    "get_allowed_VIF_devices": (
        _NETWORKS + "test_a_device_number_must_be_unique_and_numeric",
        _FREE_DEVICES,
        *_POOL_ONLY,
    ),
    "get_possible_hosts": (
        _PLACEMENT + "test_placement_queries_are_available_through_the_api",
        _E2E + "test_a_vm_that_fits_on_no_host_has_no_possible_hosts",
        *_POOL_ONLY,
    ),
    "assert_can_boot_here": (
        _PLACEMENT + "test_placement_queries_are_available_through_the_api",
        _E2E + "test_a_host_reserves_no_more_memory_than_it_has",
        *_POOL_ONLY,
    ),
}
