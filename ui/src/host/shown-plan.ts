// The plan that is previewed. It is separate from its computation, which is not part of the initial download.

import { signal } from "@preact/signals";
import type { Ref, Vm } from "../api/records";

/** The effects of removing a machine, apart from those on its VMs. */
export interface RemovalImpact {
  /** The reason why the machine cannot be removed now, or "" if it can. */
  needed: string;
  /** The effect on the pool's redundancy if the machine is a master; otherwise "". */
  warning: string;
}

export interface Plan {
  kind: "failure" | "removal" | "evacuate" | "reboot" | "shutdown";
  host: Ref;
  /** The VMs that would move, keyed by destination host. */
  moves: Map<Ref, Vm[]>;
  /** The reason for each VM's placement; empty if only the free capacity has decided. */
  reasons: Map<Ref, string>;
  /** The VMs that no host could run, each with the reason. */
  unplaced: { vm: Vm; reason: string }[];
  /** The further effects of a removal. Known only for hosts that joined with a token. */
  impact?: RemovalImpact;
  /** The disks that no host could access after a removal, counted per SR. */
  stranded: string[];
}

/** The plan that the Hosts view previews. */
export const plan = signal<Plan | null>(null);
