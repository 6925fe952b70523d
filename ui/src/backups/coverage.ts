// The VMs that backup schedules cover. The pool computes them, so that the rule exists only once.

import { computed } from "@preact/signals";
import { pastRecords } from "../api/live";
import type { Ref } from "../api/records";
import { isPermitted } from "../api/role";
import { call, connection } from "../api/xenapi";
import { guests, pool } from "../model/view";
import { useQuery } from "../use-query";

const METHOD = "VM_backup.get_scheduled_VMs";

/** A text that changes whenever a change of the VMs may change the result. */
const selectable = computed(() => guests.value.map((vm) => `${vm.ref}${vm.tags.join()}`).join());

/** Return the VMs of each schedule, by its name. Undefined until loaded, in the history and without permission. */
export function useScheduledVms(): Map<string, Set<Ref>> | undefined {
  const schedules = pool.value?.backup_schedules ?? {};
  const isKnown = !pastRecords.value && isPermitted(METHOD);
  const fetchVms = async (name: string) => [name, new Set(await call(METHOD, name))] as const;
  return useQuery(
    async () =>
      isKnown ? new Map(await Promise.all(Object.keys(schedules).map(fetchVms))) : undefined,
    [isKnown, JSON.stringify(schedules), selectable.value, connection.value],
  );
}

export type Selection = Record<"tags" | "VMs" | "excluded_VMs", string>;

/** Return the VMs that a schedule with this selection would cover. Undefined until the result for it has arrived. */
export function useSelectedVms(selection: Selection): Set<Ref> | undefined {
  const key = JSON.stringify(selection);
  const result = useQuery(
    async () => ({ key, vms: new Set(await call(METHOD, "", selection)) }),
    [key, selectable.value, connection.value],
  );
  return result?.key === key ? result.vms : undefined;
}
