// A VM's boot, hardware and lifecycle options: their definitions, form fields and pending changes.
//
// These fields are not part of the records that the web UI watches, because they are needed for one VM at a time.

import type { Changes, KeyPath, Settable } from "../api/changes";
import type { ComponentChildren } from "preact";
import { pastRecords } from "../api/live";
import type { Records, Ref, Vm } from "../api/records";
import { call, callAt, connection } from "../api/xenapi";
import { Field, Select, type FormValues } from "../form";
import { hosts, route } from "../model/view";
import { Badge } from "../severity";
import { useQuery } from "../use-query";
import { lookUp } from "../untrusted";

export type VmRecord = Records["VM"];

interface VmOption {
  /** The record's field, or FIELD:KEY for an entry of a map. Errors name the option in the same way. */
  name: Settable<"VM"> | KeyPath<"VM">;
  label: string;
  /** The labels of the values, beginning with the default. Without choices or a kind, the value is a number. */
  choices?: Record<string, string>;
  /** "hosts" is a comma-separated list of hosts. The pool stores their UUIDs, and the form shows their names. */
  kind?: "text" | "hosts";
  /** The default of a number or text that may be empty. */
  placeholder?: string;
  /** Whether a change applies to a running VM. Other changes are pending until the next start. */
  isImmediate?: boolean;
  /** Whether the Overview tab shows the option even if it has its default value. */
  isProminent?: boolean;
}

const OFF_BY_DEFAULT = { false: "Off", true: "On" };
const BOOT_ORDERS = {
  cd: "Disk, CD",
  dc: "CD, disk",
  c: "Disk",
  d: "CD",
  n: "Network",
  nc: "Network, disk",
  cn: "Disk, network",
  ncd: "Network, disk, CD",
};
const CRASH_ACTIONS = {
  destroy: "Power off",
  restart: "Restart",
  coredump_and_destroy: "Dump, power off",
  coredump_and_restart: "Dump, restart",
  preserve: "Preserve",
};

/** Return the option for a setting in shared/settings/definitions.py. */
const otherConfig = (key: string, label: string, rest: Partial<VmOption>): VmOption => ({
  name: `other_config:${key}`,
  label,
  isImmediate: true,
  ...rest,
});

// Conversions of a list of hosts. An unknown entry is kept, so that the pool rejects it.
const entriesOf = (list: string) =>
  list
    .split(",")
    .map((entry) => entry.trim())
    .filter(Boolean);
const hostNames = (uuids: string) =>
  entriesOf(uuids)
    .map((entry) => hosts.value.find(({ uuid }) => uuid === entry)?.name_label ?? entry)
    .join(", ");
const hostUuids = (names: string) =>
  entriesOf(names)
    .map((entry) => hosts.value.find(({ name_label }) => name_label === entry)?.uuid ?? entry)
    .join();

const SECTIONS: Record<string, VmOption[]> = {
  Boot: [
    { name: "HVM_boot_params:order", label: "Boot order", choices: BOOT_ORDERS, isProminent: true },
    {
      name: "HVM_boot_params:firmware",
      label: "Firmware",
      choices: { bios: "BIOS", uefi: "UEFI" },
      isProminent: true,
    },
    {
      name: "platform:secureboot",
      label: "Secure Boot (UEFI)",
      choices: { ...OFF_BY_DEFAULT, auto: "If supported" },
    },
  ],
  Hardware: [
    {
      name: "platform:device-model",
      label: "Chipset",
      choices: { "": "Automatic", q35: "Q35", pc: "i440FX" },
    },
    {
      name: "platform:disk_type",
      label: "Disk controller",
      choices: { virtio: "VirtIO", sata: "SATA" },
    },
    {
      name: "platform:nic_type",
      label: "NIC model",
      choices: { virtio: "VirtIO", e1000: "Intel E1000", rtl8139: "Realtek RTL8139" },
    },
    {
      name: "platform:vga",
      label: "Graphics",
      choices: { "": "Automatic", std: "Standard VGA", cirrus: "Cirrus" },
    },
    { name: "platform:nested-virt", label: "Nested virtualization", choices: OFF_BY_DEFAULT },
    { name: "platform:viridian", label: "Hyper-V enlightenments", choices: OFF_BY_DEFAULT },
    { name: "platform:cores-per-socket", label: "Cores per socket", placeholder: "all" },
    { name: "VCPUs_params:weight", label: "CPU weight", placeholder: "default" },
    { name: "VCPUs_params:cap", label: "CPU limit (%)", placeholder: "none" },
  ],
  Lifecycle: [
    {
      name: "actions_after_shutdown",
      label: "After a guest shutdown",
      choices: { destroy: "Power off", restart: "Restart" },
      isImmediate: true,
    },
    {
      name: "actions_after_reboot",
      label: "After a guest reboot",
      choices: { restart: "Restart", destroy: "Power off" },
    },
    { name: "actions_after_crash", label: "After a crash", choices: CRASH_ACTIONS },
    {
      name: "quiesce",
      label: "Quiesce file systems",
      choices: { true: "On", false: "Off" },
      isImmediate: true,
    },
    { name: "order", label: "Start order", isImmediate: true },
    { name: "start_delay", label: "Start delay (seconds)", isImmediate: true },
    { name: "shutdown_delay", label: "Shutdown delay (seconds)", isImmediate: true },
  ],
  Placement: [
    otherConfig("allowed-hosts", "Allowed hosts", {
      kind: "hosts",
      placeholder: "all, or host1, host2",
    }),
    otherConfig("preferred-hosts", "Further preferences", {
      kind: "hosts",
      placeholder: "none, or host1, host2",
    }),
    otherConfig("balance", "Load balancing", { choices: { on: "On", off: "Off" } }),
  ],
  Monitoring: [
    otherConfig("filesystem-full-percent", "File system alert (%)", { placeholder: "as the pool" }),
    otherConfig("rto-s", "Recovery time objective (seconds)", { placeholder: "none" }),
    otherConfig("login-user", "User for SSH logins", { kind: "text" }),
    otherConfig("static-address", "Address to show", {
      kind: "text",
      placeholder: "from the guest agent",
    }),
    otherConfig("backup-expect", "Boot test pattern", { kind: "text", placeholder: "login:" }),
    otherConfig("shared-addresses", "Shared IP addresses", { kind: "text", placeholder: "none" }),
  ],
};
const OPTIONS = Object.values(SECTIONS).flat();

/** Return an option's value in a record. An unset option with choices has the first choice. */
function optionValue({ name, kind, choices = {} }: VmOption, record: VmRecord): string {
  const [field, key] = name.split(":") as [string, string?];
  const value = key
    ? lookUp(lookUp(record, field) as Record<string, string>, key)
    : lookUp(record, field);
  if (kind === "hosts") return hostNames(String(value ?? ""));
  return String(value ?? "") || (Object.keys(choices)[0] ?? "");
}

function textOf(option: VmOption, record: VmRecord): string {
  const value = optionValue(option, record);
  return lookUp(option.choices, value) ?? (value || (option.placeholder ?? ""));
}

/** Return a VM's complete record and, unless it is halted, the record with which it booted. Undefined until loaded. */
export function useVmRecords(vm: Vm): { current: VmRecord; booted?: VmRecord } | undefined {
  const moment = route.value.moment ?? "";
  const fetchRecords = async () => {
    const hasBooted = vm.power_state !== "Halted" && !pastRecords.peek();
    const booted = hasBooted
      ? call("VM.get_boot_record", vm.ref).catch(() => undefined)
      : undefined;
    return {
      current: await callAt(moment, "VM.get_record", vm.ref),
      booted: await booted,
    };
  };
  return useQuery(fetchRecords, [vm, moment, connection.value]);
}

export const Pending = ({ children }: { children: ComponentChildren }) => (
  <Badge tone="info" icon="clock">
    {children} at the next start
  </Badge>
);

const isPending = (option: VmOption, current: VmRecord, booted = current) =>
  !option.isImmediate && optionValue(option, booted) !== optionValue(option, current);

export const hasPendingOptions = (current: VmRecord, booted?: VmRecord): boolean =>
  OPTIONS.some((option) => isPending(option, current, booted));

/** Return the options that are prominent, pending or not at their default, for a property list. */
export function optionProperties(
  current: VmRecord,
  booted = current,
): Record<string, ComponentChildren> {
  const isDefault = (option: VmOption) =>
    ["", "0", Object.keys(option.choices ?? {})[0]].includes(optionValue(option, current));
  return Object.fromEntries(
    OPTIONS.map((option) => {
      if (isPending(option, current, booted))
        return [
          option.label,
          <>
            {textOf(option, booted)} <Pending>{textOf(option, current)}</Pending>
          </>,
        ];
      return [option.label, (option.isProminent || !isDefault(option)) && textOf(option, current)];
    }),
  );
}

export function OptionFields({ record }: { record: VmRecord }) {
  const renderField = (option: VmOption) => {
    const { name, label, choices, placeholder } = option;
    const value = optionValue(option, record);
    if (option.kind)
      return (
        <Field
          key={name}
          label={label}
          name={name}
          placeholder={placeholder}
          defaultValue={value}
        />
      );
    if (!choices)
      return (
        <Field
          key={name}
          label={label}
          name={name}
          type="number"
          min="0"
          required={!placeholder}
          placeholder={placeholder}
          defaultValue={value}
        />
      );
    // A value that was set with another client remains available.
    return (
      <Select
        key={name}
        label={label}
        name={name}
        initial={value}
        options={Object.entries({ ...choices, [value]: lookUp(choices, value) ?? value })}
      />
    );
  };
  return (
    <>
      {Object.entries(SECTIONS).map(([title, options]) => (
        <details key={title} class="form-section" open={title === "Boot"}>
          <summary>{title}</summary>
          <div class="field-grid">{options.map(renderField)}</div>
        </details>
      ))}
      <p class="detail">
        An installed guest may no longer boot after a change of its firmware, chipset or disk
        controller.
      </p>
    </>
  );
}

/** Add the options whose form values differ from those in `original`. */
export function addOptions(changes: Changes, vm: Ref, original: VmRecord, form: FormValues): void {
  for (const option of OPTIONS) {
    const { name } = option;
    const text = form.text(name);
    if (!form.has(name) || text === optionValue(option, original)) continue;
    const [field, key] = name.split(":") as [Settable<"VM">, string?];
    const shown = original[field];
    if (key) {
      const value = option.kind === "hosts" ? hostUuids(text) : text;
      changes.setKey(
        "VM",
        vm,
        name as KeyPath<"VM">,
        lookUp(shown as Record<string, string>, key),
        value,
      );
    } else changes.set("VM", vm, field, shown, typeof shown === "boolean" ? text === "true" : text);
  }
}
