// Compares the VMs at the selected point in time with their current state.

import { pastRecords, currentRecords } from "../api/live";
import type { Ref, Vm } from "../api/records";
import { isGuest, memoryOf } from "../model/view";

interface Change {
  name: string;
  change: string;
}

/**
 * Return the VMs that have been created, deleted or changed since the selected point in time. Only
 * guests count, and only changes of name, power state, host, memory size and number of CPUs.
 */
export function changesSince(): Change[] {
  const before = pastRecords.value?.vm.value ?? new Map<Ref, Vm>();
  const now = currentRecords.vm.value;
  const changes: Change[] = [];
  for (const vm of before.values()) {
    if (!isGuest(vm)) continue;
    const current = now.get(vm.ref);
    const change = current ? describeChange(vm, current) : "was deleted";
    if (change) changes.push({ name: vm.name_label, change });
  }
  for (const vm of now.values()) {
    if (isGuest(vm) && !before.has(vm.ref))
      changes.push({ name: vm.name_label, change: "was created" });
  }
  return changes;
}

function describeChange(before: Vm, now: Vm): string {
  const host = (vm: Vm) => currentRecords.host.value.get(vm.resident_on)?.name_label ?? "no host";
  const location = (vm: Vm) =>
    vm.power_state === "Running" ? `on ${host(vm)}` : vm.power_state.toLowerCase();
  const parts = [
    before.name_label !== now.name_label && `was renamed to ${now.name_label}`,
    location(before) !== location(now) && `was ${location(before)}, is now ${location(now)}`,
    memoryOf(before) !== memoryOf(now) && "has a different memory size",
    before.VCPUs_at_startup !== now.VCPUs_at_startup && "has a different number of CPUs",
  ];
  return parts.filter(Boolean).join("; ");
}
