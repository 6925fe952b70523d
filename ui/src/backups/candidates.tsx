// Asks the pool for a VM's default restore point, and lets the user choose if there is none.

import { call } from "../api/xenapi";
import { showDialog } from "../dialog";
import { Select } from "../form";
import { formatMoment } from "../time";
import { backupTime, restorePointsOf, type RestorePoint } from "./restore-points";

/** An entry of VM_backup.get_candidates. */
type Candidate = {
  schedule: string;
  restore_point: string;
  reason: string;
};

const describe = ({ made, record, writer, lost, isDiskless, damage }: RestorePoint) =>
  [
    formatMoment(backupTime(made)),
    record.schedule,
    writer && `made by pool ${writer}`,
    lost ? `lacks ${lost}` : isDiskless && "no disks",
    damage && "damaged",
  ]
    .filter(Boolean)
    .join(" · ");

/** Return the default restore point of a VM, or the user's choice; undefined if the user cancels. */
export async function chooseCandidate(
  uuid: string,
  name: string,
): Promise<RestorePoint | undefined> {
  const candidates = (await call("VM_backup.get_candidates", uuid)) as Candidate[];
  const points = restorePointsOf(uuid).filter(({ made, record }) =>
    candidates.some((each) => each.restore_point === made && each.schedule === record.schedule),
  );
  const reason = candidates[0]?.reason;
  if (!reason) return points[0];
  let chosen: RestorePoint | undefined;
  const isConfirmed = await showDialog({
    title: `Select a backup of ${name}`,
    detail: (
      <div class="stack">
        <p>There is no default restore point, because {reason}.</p>
        <Select
          label="Restore point"
          options={[
            ["", "Select a restore point"],
            ...points.map((point, index): [string, string] => [String(index), describe(point)]),
          ]}
          initial=""
          onPick={(index) => (chosen = index ? points.at(Number(index)) : undefined)}
        />
      </div>
    ),
    confirmLabel: "Continue",
  });
  return isConfirmed ? (chosen ?? chooseCandidate(uuid, name)) : undefined;
}
