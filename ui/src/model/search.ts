// The search filter for VMs and hosts.

import { computed } from "@preact/signals";
import { records } from "../api/live";
import type { Ref, Vm } from "../api/records";
import { guests, route, type HostView } from "./view";

/** The search text. */
export const query = computed(() => route.value.search ?? "");

const words = computed(() => query.value.toLowerCase().split(/\s+/).filter(Boolean));

/** Return whether a text contains every search word, ignoring case. True if the search is empty. */
export const matchesSearch = (text: string): boolean =>
  words.value.every((word) => text.toLowerCase().includes(word));

export const hostMatchesSearch = (host: HostView): boolean =>
  matchesSearch([host.name_label, host.uuid, host.address].join(" "));

/**
 * Return the VMs that match the search, or all of them if the search is empty. Templates, snapshots
 * and control domains never match a search word.
 */
export const filterBySearch = (vms: Vm[]): Vm[] =>
  words.value.length ? vms.filter((vm) => matchingVms.value.has(vm.ref)) : vms;

/** The references of all matching VMs, computed once per search for all callers. */
const matchingVms = computed(() => {
  const predicates = words.value.map(predicateFor);
  return new Set(
    guests.value.filter((vm) => predicates.every((matches) => matches(vm))).map((vm) => vm.ref),
  );
});

/**
 * Return a predicate that tests whether `word`, given in lower case, occurs in a VM's name, UUID,
 * power state, tags, host name, disk names or UUIDs, network names, or MAC or IP addresses.
 */
function predicateFor(word: string): (vm: Vm) => boolean {
  const has = (text: string) => text.toLowerCase().includes(word);
  const refsOf = (objects: Iterable<{ ref: Ref; name_label: string }>) =>
    new Set([...objects].filter(({ name_label }) => has(name_label)).map(({ ref }) => ref));
  const [hosts, networks] = [
    refsOf(records.host.value.values()),
    refsOf(records.network.value.values()),
  ];
  const [vdis, guestMetrics] = [records.vdi.value, records.vm_guest_metrics.value];
  const deviceMatches = new Set<Ref>();
  for (const { VM, VDI } of records.vbd.value.values()) {
    const disk = vdis.get(VDI);
    if (disk && (has(disk.name_label) || disk.uuid.includes(word))) deviceMatches.add(VM);
  }
  for (const { VM, MAC, network } of records.vif.value.values())
    if (has(MAC) || networks.has(network)) deviceMatches.add(VM);
  return (vm) =>
    has(vm.name_label) ||
    vm.uuid.includes(word) ||
    has(vm.power_state) ||
    vm.tags.some(has) ||
    hosts.has(vm.resident_on) ||
    deviceMatches.has(vm.ref) ||
    Object.values(guestMetrics.get(vm.guest_metrics)?.networks ?? {}).some(has);
}
