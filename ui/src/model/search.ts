// The search filter for VMs and hosts.

import { computed } from "@preact/signals";
import { records } from "../api/live";
import type { Ref, Vm } from "../api/records";
import { addressesOf } from "./addresses";
import { guests, route, type HostView } from "./view";

/** The search text. */
export const query = computed(() => route.value.search ?? "");

const words = computed(() => query.value.toLowerCase().split(/\s+/).filter(Boolean));

/** Shorter words occur by chance in the hexadecimal digits of UUIDs. */
const UUID_FRAGMENT_MIN = 8;
const UUID = /[\da-f]{8}(?:-[\da-f]{4}){3}-[\da-f]{12}/g;

/** Return whether a text contains `word`, which is in lower case. A short word does not match inside a UUID. */
function contains(text: string, word: string): boolean {
  const lower = text.toLowerCase();
  if (!lower.includes(word)) return false;
  return word.length >= UUID_FRAGMENT_MIN || lower.replace(UUID, " ").includes(word);
}

/** Return whether a text contains every search word, ignoring case. True if the search is empty. */
export const matchesSearch = (text: string): boolean =>
  words.value.every((word) => contains(text, word));

export const hostMatchesSearch = (host: HostView): boolean =>
  matchesSearch([host.name_label, host.name_description, host.uuid, host.address].join(" "));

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
 * Return a predicate that tests whether `word`, given in lower case, occurs in a VM's name,
 * description, UUID, power state, tags, host name, disk names or UUIDs, network names, or MAC or IP
 * addresses. Only a word with a dot or a colon matches an address. A clone's disks are named after its
 * source, so disk names count only if no VM has the word in its own name.
 */
function predicateFor(word: string): (vm: Vm) => boolean {
  const has = (text: string) => contains(text, word);
  const isAddress = /[.:]/.test(word);
  const refsOf = (objects: Iterable<{ ref: Ref; name_label: string }>) =>
    new Set([...objects].filter(({ name_label }) => has(name_label)).map(({ ref }) => ref));
  const [hosts, networks] = [
    refsOf(records.host.value.values()),
    refsOf(records.network.value.values()),
  ];
  const isVmName = guests.value.some((vm) => has(vm.name_label));
  const vdis = records.vdi.value;
  const deviceMatches = new Set<Ref>();
  for (const { VM, VDI } of records.vbd.value.values()) {
    const disk = vdis.get(VDI);
    if (disk && ((!isVmName && has(disk.name_label)) || has(disk.uuid))) deviceMatches.add(VM);
  }
  for (const { VM, MAC, network } of records.vif.value.values())
    if ((isAddress && has(MAC)) || networks.has(network)) deviceMatches.add(VM);
  return (vm) =>
    has(vm.name_label) ||
    has(vm.name_description) ||
    has(vm.uuid) ||
    has(vm.power_state) ||
    vm.tags.some(has) ||
    hosts.has(vm.resident_on) ||
    deviceMatches.has(vm.ref) ||
    (isAddress && addressesOf(vm).some(has));
}
