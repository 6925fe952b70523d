// Loads the disks or network interfaces of snapshots for the views that need them.

import { useEffect } from "preact/hooks";
import { deferred, hasDetails, loadDeferred } from "./live";
import { reportError } from "./tasks";

const loading = new Set<string>();

/** Load the deferred objects of a class, once the other details have been loaded. */
export function useSnapshotRecords(name: "vdi" | "vif"): void {
  useEffect(() => {
    if (!hasDetails.value || loading.has(name)) return;
    loading.add(name);
    void loadDeferred(name, [...deferred.keys()])
      .catch((error) => reportError("Load the devices of snapshots", error))
      .finally(() => loading.delete(name));
  }, [hasDetails.value]);
}
