// Lists the VMs that an action affects, each with its host, for confirmation dialogs.

import type { Vm } from "../api/records";
import { nameOf } from "./view";

/** Keeps the dialog small enough for a phone. */
const LISTED_NAMES_MAX = 10;

export function AffectedVms({ vms }: { vms: Vm[] }) {
  return (
    <ul>
      {vms.slice(0, LISTED_NAMES_MAX).map((vm) => <li key={vm.ref}><strong>{vm.name_label}</strong> <span class="detail">{nameOf(vm.resident_on)}</span></li>)}
      {vms.length > LISTED_NAMES_MAX && <li>and {vms.length - LISTED_NAMES_MAX} more</li>}
    </ul>
  );
}
