// Removes a host from the pool permanently: shows the effects or the blocker beforehand, and the progress afterwards.

import type { ComponentChildren } from "preact";
import { pastRecords, records } from "../api/live";
import type { Ref, Task } from "../api/records";
import { reportFailure, isInProgress, methodOf, callAndReport, runTask } from "../api/tasks";
import { call } from "../api/xenapi";
import { showDialog } from "../dialog";
import { RequirePermission } from "../require-permission";
import { confirmDeclareDead, retryUntilLeaseExpires } from "./plan";
import { navigate, pool, type HostView } from "../model/view";
import { lookUp } from "../untrusted";
import { blockerOf, Losses } from "../storage/losses";
import { idsOf, plan, type LocalDisks, type Loss, type Plan } from "./shown-plan";

/**
 * The confirmation of a removal: its warnings and effects, the plan (`children`), and the button
 * that starts it. The button is disabled if the pool needs the machine, or if the host is
 * live and some of its VMs cannot be migrated.
 */
export function Removal({
  host,
  plan: { unplaced, impact, disks },
  cancel,
  children,
}: {
  host: HostView;
  plan: Plan;
  cancel: ComponentChildren;
  children: ComponentChildren;
}) {
  const { name_label: name, live } = host;
  const blocker =
    impact?.needed ||
    blockerOf(disks.losses) ||
    (live && unplaced.length > 0 ? "some VMs cannot be migrated" : "") ||
    (disks.obstacle && "some disks cannot be moved");
  return (
    <>
      {impact?.warning && <p>{impact.warning}</p>}
      {impact?.needed && <p class="problem">The host cannot be removed now: {impact.needed}.</p>}
      <p>
        {impact ? (
          <>
            The machine's keys are revoked and it is removed from the pool. Afterwards, run this
            command on the machine: <code>sudo apt-get purge vmpool</code>
          </>
        ) : (
          <>
            {live
              ? "The host is shut down and removed from the pool. "
              : "The host is removed from the pool. "}
            If you no longer control the machine, also run <code>vmpool host revoke {name}</code> on
            a master. Its keys remain valid until you do.
          </>
        )}
      </p>
      {children}
      <div class="buttons">
        {cancel}
        <button
          type="button"
          class="primary danger"
          disabled={blocker !== ""}
          title={blocker && `Cannot remove: ${blocker}.`}
          onClick={() => {
            plan.value = null;
            reportFailure(
              `Remove ${name}`,
              impact ? removeMachine(host, disks) : removeHost(host, disks),
            );
          }}
        >
          Remove now
        </button>
      </div>
    </>
  );
}

/**
 * Remove a machine that joined with a token. If it is not live, the user must first confirm that it
 * is powered off. It is then declared dead. After the removal, a dialog shows the cleanup command.
 */
async function removeMachine(host: HostView, disks: LocalDisks): Promise<void> {
  const { name_label: name, ref, live } = host;
  if (!live && !(await confirmDeclareDead(host, `Declare ${name} permanently dead`))) return;
  await runTask("pool.eject", ref, ...disks.parameter, idsOf(disks.losses));
  await showCleanupNotice(name);
}

/**
 * After confirmation, remove a machine that runs only a master and is not a host. A dialog then
 * shows the cleanup command.
 */
export async function removeMasterOnlyMachine(uuid: string, name: string): Promise<void> {
  const detail = lookUp(pool.value?.machines, uuid)?.warning;
  if (
    !(await showDialog({
      title: `Remove ${name} from the pool`,
      detail,
      confirmLabel: "Remove",
      isDestructive: true,
    }))
  )
    return;
  await runTask("pool.eject_machine", uuid);
  await showCleanupNotice(name);
}

async function showCleanupNotice(name: string): Promise<void> {
  const detail = (
    <>
      To reuse the machine for another purpose or in another pool, run this command on it:{" "}
      <code>sudo apt-get purge vmpool</code>
    </>
  );
  await showDialog({ title: `Removed ${name}`, detail, confirmLabel: "OK", isNotice: true });
}

/**
 * Remove a host that was set up manually, and close its panel. A live host is evacuated and shut down first. Any other
 * host is declared dead, after the user has confirmed that it is powered off.
 */
async function removeHost(host: HostView, disks: LocalDisks): Promise<void> {
  if (host.live) await runTask("host.shutdown", host.ref, "migrate", false, ...disks.parameter);
  else if (!(await confirmDeclareDead(host, `Declare ${host.name_label} permanently dead`))) return;
  // A guest may have stopped before it was copied, or a disk may have been created since the preview.
  const shown = idsOf(disks.losses);
  const losses = (await call("host.preview_removal", host.ref, "none", shown)) as Loss[];
  const title = `Remove ${host.name_label} with further losses`;
  const detail = <Losses losses={losses} />;
  const dialog = { title, detail, confirmLabel: "Remove", isDestructive: true };
  if (losses.length > 0 && !(await showDialog(dialog))) return;
  const confirmed = [...shown, ...idsOf(losses)];
  await retryUntilLeaseExpires(() => runTask("host.destroy", host.ref, confirmed));
  navigate({});
}

const removalTaskOf = (host: Ref): Task | undefined =>
  [...records.task.value.values()].find(
    (task) => methodOf(task) === "pool.eject" && task.resident_on === host && isInProgress(task),
  );

/**
 * The progress of the host's removal with a Cancel button, if one is running. Hidden while the
 * history is shown.
 */
export function RemovalProgress({ host: { ref, name_label: name } }: { host: HostView }) {
  const task = removalTaskOf(ref);
  if (!task || pastRecords.value) return null;
  return (
    <section class="plan" aria-label={`Removing ${name}`}>
      <h3>Removal in progress</h3>
      <p role="status">
        <progress aria-label={`Removal of ${name}`} value={task.progress} />{" "}
        {task.name_description ||
          "The removal starts within seconds if vmpool-machine is running on the leader's machine."}
      </p>
      <RequirePermission method="task.cancel">
        <button
          type="button"
          disabled={!task.allowed_operations.includes("cancel")}
          onClick={() => void callAndReport("Cancel removal", "task.cancel", task.ref)}
        >
          Cancel
        </button>
      </RequirePermission>
    </section>
  );
}
