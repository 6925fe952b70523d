// Reads and describes PCI devices and their groups. A large pool has too many to watch, so each view polls its own.

import { signal } from "@preact/signals";
import { errorFormatters } from "../api/errors";
import { byName, fieldsOf, type FieldOf, type Kind, type RecordOf, type Ref } from "../api/records";
import { decodeRecords, type ClassName, type Result } from "../api/tables";
import { call } from "../api/xenapi";
import { lookUp } from "../untrusted";
import { useQuery } from "../use-query";

const POLL_INTERVAL_MS = 5_000;

const PCI_FIELDS = fieldsOf("PCI", [
  "host",
  "pci_id",
  "vendor_id",
  "vendor_name",
  "device_id",
  "device_name",
  "driver_name",
  "iommu_group",
  "physical_function_id",
  "dependencies",
  "is_present",
  "passthrough_enabled",
  "PCI_group",
  "attached_VMs",
  "obstacle",
  "obstacle_address",
  "obstacle_user",
]);
const GROUP_FIELDS = fieldsOf("PCI_group", ["uuid", "name_label", "PCIs"]);

export type Pci = RecordOf<"PCI", (typeof PCI_FIELDS)[number]>;
export type PciGroup = RecordOf<"PCI_group", (typeof GROUP_FIELDS)[number]>;

/** Return some fields of the objects `refs`, or of all objects of the class. */
export async function fetchRecords<K extends Kind, Field extends FieldOf<K>>(
  kind: K,
  fields: Field[],
  refs?: Ref[],
): Promise<RecordOf<K, Field>[]> {
  if (refs?.length === 0) return [];
  const name = kind.toLowerCase();
  const { tables } = (await call("event.get_tables", { [name]: fields }, refs ?? [])) as Result;
  return decodeRecords(tables, name as ClassName) as RecordOf<K, Field>[];
}

/** Return the functions `refs`, or all functions of the pool, in the order of their addresses. */
export const fetchDevices = async (refs?: Ref[]): Promise<Pci[]> =>
  (await fetchRecords("PCI", PCI_FIELDS, refs)).sort(
    (a, b) => Number(a.pci_id > b.pci_id) - Number(a.pci_id < b.pci_id),
  );

export const fetchGroups = async (): Promise<PciGroup[]> =>
  (await fetchRecords("PCI_group", GROUP_FIELDS)).sort(byName);

const changeCount = signal(0);

/** Wait for a change, and then repeat all queries of `usePciQuery`. */
export const refreshAfter = <T>(change: Promise<T>): Promise<T> =>
  change.finally(() => (changeCount.value += 1));

/** Poll `query`, and return its latest result for the object `ref`. */
export function usePciQuery<T>(
  ref: Ref,
  query: () => Promise<T>,
  intervalMs = POLL_INTERVAL_MS,
): T | undefined {
  const latest = useQuery(
    async () => ({ ref, result: await query() }),
    [ref, changeCount.value],
    intervalMs,
  );
  return latest?.ref === ref ? latest.result : undefined;
}

/** Return the cards to which sorted functions belong. The functions of a card go to a guest together. */
export const cardsOf = (devices: Pci[]) =>
  [
    ...Map.groupBy(devices, (pci) =>
      pci.is_present ? [pci.ref, ...pci.dependencies].sort()[0] : pci.ref,
    ).values(),
  ] as [Pci, ...Pci[]][];

export const modelOf = (pci: Pci): string =>
  `${pci.vendor_name} ${pci.device_name || `${pci.vendor_id}:${pci.device_id}`}`.trim();

/** Return whether a function is released and usable, whether or not a VM has it. */
export const isOffered = (pci: Pci): boolean =>
  pci.is_present && pci.passthrough_enabled && !pci.obstacle;

const OBSTACLES: Record<string, string> = {
  no_iommu: "The host's IOMMU is off. The diagnostics on its System tab explain how to enable it",
  no_interrupt_remapping:
    "Interrupt remapping is off. The diagnostics on the host's System tab explain how to enable it",
  system_device: "It is a bridge, or a part of the chipset or the CPU",
  group_too_large: "Its IOMMU group has too many functions. Try another slot",
  has_virtual_functions: "It has SR-IOV virtual functions. Pass those through instead",
  file_system: "The host has mounted a file system on it",
  swap: "The host has swap space on it",
  disk_in_use: "The host uses a disk on it",
  watchdog: "It provides a watchdog of the host",
  network: "The host uses its network interface",
  console: "It shows the host's console",
  open_device: "A process of the host has it open",
  foreign_guest: "A guest or a process outside the pool has it",
  unknown_use: "The host could not find out whether it uses the device",
  not_released: "It is not released. Release it on the host's PCI tab",
  ambiguous_address: "Several hosts have a device at this address. Choose the VM's preferred host",
  vm_is_migrating: "The VM is migrating. Wait until the migration has ended",
};

export const describeObstacle = (obstacle: string, user?: string): string =>
  `${lookUp(OBSTACLES, obstacle) ?? obstacle}${user ? ` (${user})` : ""}.`;

errorFormatters
  .set("PCI_DEVICE_IN_USE", ([address, vm]) => `The PCI device ${address} is in use by ${vm}.`)
  .set(
    "PCI_DEVICE_MISSING",
    ([address]) =>
      `The PCI device ${address} is missing, or was replaced. To use a replacement, release it, ` +
      "remove the device from the VM, and add it again.",
  )
  .set(
    "PCI_DEVICE_UNAVAILABLE",
    ([address, obstacle = "", user]) =>
      `The PCI device ${address} cannot be passed through. ${describeObstacle(obstacle, user)}`,
  )
  .set(
    "VM_HAS_PCI_ATTACHED",
    ([vm]) =>
      `${vm} has PCI devices, so its memory cannot be moved or saved. Shut it down instead.`,
  )
  .set(
    "VM_REQUIRES_PCI_GROUP",
    ([vm]) => `${vm} requests more devices of a PCI group than the host has released.`,
  );
