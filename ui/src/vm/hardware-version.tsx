// A VM's hardware version, and the button that upgrades a halted VM to the pool's latest one.

import { changesOf } from "../api/changes";
import { pastRecords } from "../api/live";
import type { Vm } from "../api/records";
import { isPermitted } from "../api/role";
import { reportFailure } from "../api/tasks";
import { call } from "../api/xenapi";
import { showDialog } from "../dialog";
import { useQuery } from "../use-query";
import { isRemoteReplica } from "./site-replication";

// As in shared/xenapi/virtual_hardware.py.
const KEY = "hardware-version";
const POLL_INTERVAL_MS = 60_000;

export function HardwareVersion({ vm }: { vm: Vm }) {
  const version = vm.platform[KEY] || "1";
  const latest =
    useQuery(() => call("VM.get_latest_hardware_version"), [], POLL_INTERVAL_MS) ?? version;
  const isUpgradable =
    Number(version) < Number(latest) &&
    vm.power_state === "Halted" &&
    !isRemoteReplica(vm) &&
    !pastRecords.value &&
    isPermitted("VM.set_platform");
  return (
    <>
      {version}{" "}
      {isUpgradable && (
        <button
          type="button"
          onClick={() =>
            reportFailure(`Upgrade the hardware of ${vm.name_label}`, upgrade(vm, latest))
          }
        >
          Upgrade hardware
        </button>
      )}
    </>
  );
}

async function upgrade(vm: Vm, latest: string): Promise<void> {
  const title = `Upgrade the hardware of ${vm.name_label}`;
  const devices =
    vm.platform[KEY] === "2"
      ? ""
      : "The VM gets a USB tablet, a random number generator, a watchdog, multiqueue NICs and " +
        "disk serial numbers. ";
  const detail =
    `Hardware version ${latest} applies from the next start. ` +
    devices +
    (latest === "2" ? "" : "Free page reporting returns the VM's unused memory to its host. ") +
    "BitLocker may ask for its recovery key. To undo the upgrade, revert to an earlier snapshot.";
  if (!(await showDialog({ title, detail, confirmLabel: "Upgrade" }))) return;
  await changesOf((changes) => changes.add("VM.add_to_platform", vm.ref, KEY, latest)).apply();
}
