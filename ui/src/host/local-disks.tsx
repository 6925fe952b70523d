// Shows the local disks that an evacuation or a removal copies to other hosts, and those that it loses.

import { Checkbox } from "../form";
import { formatBytes, nameOf, type HostView } from "../model/view";
import { Losses, ObjectList } from "../storage/losses";
import { computePlan } from "./plan";
import type { Plan } from "./shown-plan";

export function LocalDiskPlan({ host, plan }: { host: HostView; plan: Plan }) {
  const { parameter, losses, hasOthers, obstacle } = plan.disks;
  const copies = plan.disks.copies.filter(({ action }) => action === "copy");
  const ejected = plan.disks.copies.filter(({ action }) => action === "eject");
  const total = copies.reduce((sum, { size }) => sum + Number(size), 0);
  const movesAll = parameter[0] === "all";
  return (
    <>
      {hasOthers && (
        <Checkbox
          checked={movesAll}
          onChange={() => void computePlan(plan.kind, host, movesAll ? "running" : "all")}
        >
          Also move halted VMs, templates and unattached disks off local storage
        </Checkbox>
      )}
      {obstacle && plan.unplaced.length === 0 && <p class="problem">{obstacle}</p>}
      {copies.length > 0 && (
        <div>
          <p>
            About {formatBytes(total)} of local disks and snapshots will be copied. They do not move
            back automatically.
          </p>
          <ObjectList
            texts={copies.map(
              ({ text, size, host }) => `${text}: ${formatBytes(Number(size))} to ${nameOf(host)}`,
            )}
          />
        </div>
      )}
      {ejected.length > 0 && (
        <div>
          <p>These CDs will be ejected:</p>
          <ObjectList texts={ejected.map(({ text }) => text)} />
        </div>
      )}
      <Losses losses={losses} />
    </>
  );
}
