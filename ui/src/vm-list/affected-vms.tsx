// Lists the VMs that an action affects, for confirmation dialogs.

import type { Vm } from "../api/records";
import { formatNames } from "../model/view";

/** Keeps the dialog small enough for a phone. */
const LISTED_NAMES_MAX = 10;

export function AffectedVms({ vms }: { vms: Vm[] }) {
  return vms.length > 0 ? (
    <p>
      <strong>{formatNames(vms, LISTED_NAMES_MAX)}</strong>
    </p>
  ) : null;
}
