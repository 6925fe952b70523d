// The Snapshots tab of a VM: take, revert to, clone and delete snapshots.

import { changesOf } from "../api/changes";
import { pastRecords, records } from "../api/live";
import { isFullyLoaded, type Vm } from "../api/records";
import { reportFailure, reportError, runTask } from "../api/tasks";
import { call } from "../api/xenapi";
import { showDialog } from "../dialog";
import { Icon } from "../icon";
import { parseTime } from "../model/view";
import { formatDay, formatInstant, formatMoment } from "../time";
import { confirmAndDelete } from "./deletion";
import { quiescenceLabel } from "../backups/restore-points";
import { OperationButton } from "./operation-button";
import { EmptyState } from "../card";
import { isPermitted, permissionError } from "../api/role";
import { lookUp } from "../untrusted";
import { Badge } from "../severity";
import { snapshotTree, type TreeLine } from "./snapshot-tree";
import { setDeletionProtection } from "./changes";
import { hasDeletionProtection } from "./protection";
import { clone } from "./clone";
import { idsOf, type Loss } from "../host/shown-plan";
import { ObjectList } from "../storage/losses";

/** Take a snapshot. No disk is ignored, and USB devices are no obstacle. */
export const runSnapshot = (vm: Vm, name: string, hasMemory = false) =>
  hasMemory
    ? runTask("VM.checkpoint", vm.ref, name)
    : runTask("VM.snapshot", vm.ref, name, [], true);

/** Take a snapshot that is named after the current time. Errors are shown in a banner. */
export const takeSnapshot = (vm: Vm) =>
  reportFailure(`Snapshot of ${vm.name_label}`, runSnapshot(vm, formatInstant(new Date())));

/**
 * Return the formatted date and time of a snapshot, or "" if its name already contains the date.
 */
function formatSnapshotTime({ name_label, snapshot_time }: Vm): string {
  const time = parseTime(snapshot_time);
  return name_label.includes(formatDay(time)) ? "" : formatMoment(time);
}

const WORKING_NAMES: Record<string, string> = {
  backup: "Base for the next incremental backup",
  export: "Temporary snapshot for an export",
};

/** Return a snapshot's name, or a description if it is the working snapshot of a backup or an export. */
const displayName = ({ name_label, working_snapshot }: Vm): string =>
  lookUp(WORKING_NAMES, working_snapshot.purpose ?? "") ?? name_label;

const indentation = ({ depth, startsBranch }: Omit<TreeLine, "vm">) => ({
  class: startsBranch ? "branch" : undefined,
  style: { "--depth": depth },
});

export function Snapshots({ vm }: { vm: Vm }) {
  const snapshots = vm.snapshots.flatMap((ref) => records.vm.value.get(ref) ?? []);
  const lines = snapshots.length > 0 ? snapshotTree(vm, snapshots) : [];

  function take() {
    const text = { label: "Name of the new snapshot", value: formatInstant(new Date()) };
    void showDialog({
      title: `Snapshot of ${vm.name_label}`,
      confirmLabel: "Take snapshot",
      text,
      choice:
        vm.power_state === "Running" && isPermitted("VM.checkpoint")
          ? {
              label: "Include the memory, so that a revert resumes the running guest",
              value: false,
            }
          : undefined,
      run: (input) => runSnapshot(vm, input.text, input.choice),
    });
  }

  return (
    <>
      <div class="section-heading">
        <h3>Snapshots</h3>
        <OperationButton vm={vm} operation="snapshot" onClick={take}>
          <Icon name="snapshot" />
          Take snapshot…
        </OperationButton>
      </div>
      {snapshots.length === 0 && (
        <EmptyState icon="snapshot" title="No snapshots">
          A snapshot preserves the current state of the VM's disks, so that you can revert to it
          later.
        </EmptyState>
      )}
      <ul class="devices boxed snapshot-tree">
        {lines.map(({ vm: snapshot, ...place }) =>
          snapshot === vm ? (
            <li key={vm.ref} aria-current="true" {...indentation(place)}>
              <div>
                <Badge tone="good">Current state</Badge>
              </div>
            </li>
          ) : (
            <li key={snapshot.ref} {...indentation(place)}>
              <div>
                <strong>{displayName(snapshot)}</strong>
                <div class="detail">
                  {[
                    formatSnapshotTime(snapshot),
                    snapshot.power_state === "Suspended"
                      ? "with memory"
                      : quiescenceLabel(snapshot.snapshot_quiescence),
                  ]
                    .filter(Boolean)
                    .join(" · ")}
                </div>
              </div>
              <div class="actions">
                <OperationButton
                  vm={snapshot}
                  operation="revert"
                  label={`Revert to ${snapshot.name_label}`}
                  onClick={() =>
                    void reportFailure(`Revert ${vm.name_label}`, revert(vm, snapshot))
                  }
                >
                  Revert
                </OperationButton>
                <OperationButton
                  vm={snapshot}
                  operation="clone"
                  label={`Create VM from ${snapshot.name_label}`}
                  onClick={() => void clone(snapshot, `${vm.name_label} clone`)}
                >
                  Create VM…
                </OperationButton>
                <ProtectionButton snapshot={snapshot} />
                <OperationButton
                  vm={snapshot}
                  operation="destroy"
                  label={`Delete snapshot ${snapshot.name_label}`}
                  onClick={() => void remove(snapshot)}
                >
                  Delete
                </OperationButton>
              </div>
            </li>
          ),
        )}
      </ul>
    </>
  );
}

function ProtectionButton({ snapshot }: { snapshot: Vm }) {
  const isOn = hasDeletionProtection(snapshot);
  const verb = isOn ? "Unprotect" : "Protect";
  const label = `${verb} snapshot ${snapshot.name_label}`;
  const blocker = pastRecords.value
    ? "The history is read-only."
    : permissionError("VM.add_to_blocked_operations");
  const toggle = () => changesOf((each) => setDeletionProtection(each, snapshot, !isOn)).send();
  return (
    <button
      type="button"
      aria-label={label}
      disabled={blocker !== "" || !isFullyLoaded(snapshot)}
      title={blocker || `Turn deletion protection ${isOn ? "off" : "on"}`}
      onClick={() => void reportFailure(label, toggle())}
    >
      {verb}
    </button>
  );
}

async function revert(vm: Vm, snapshot: Vm): Promise<void> {
  const title = `Revert ${vm.name_label} to ${snapshot.name_label}`;
  const isOff = vm.power_state === "Halted";
  const detached = (await call("VM.preview_revert", snapshot.ref)) as Loss[];
  const detail = (
    <>
      <p>{!isOff && "The VM will be powered off. "}All changes since the snapshot will be lost.</p>
      {detached.length > 0 && (
        <>
          <p>The snapshot lacks these disks. They will be detached, and stay in their storage:</p>
          <ObjectList texts={detached.map(({ text }) => text)} />
        </>
      )}
    </>
  );
  const choice = isOff ? undefined : { label: "Start the VM afterwards", value: true };
  const input = await showDialog({
    title,
    detail,
    confirmLabel: "Revert",
    isDestructive: true,
    choice,
  });
  if (!input) return;
  await runTask("VM.revert", snapshot.ref, idsOf(detached));
  if (!input.choice) return;
  // A revert to a snapshot with memory leaves the VM suspended, unless it has dropped the memory.
  const isSuspended = (await call("VM.get_power_state", vm.ref)) === "Suspended";
  await runTask(isSuspended ? "VM.resume" : "VM.start", vm.ref, false, false);
}

async function remove({ ref, name_label: name }: Vm): Promise<void> {
  await confirmAndDelete(ref, `Delete snapshot ${name}`).catch((error) =>
    reportError(`Delete ${name}`, error),
  );
}
