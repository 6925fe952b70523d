// The plan that is previewed. It is separate from its computation, which is not part of the initial download.

import type { Enums } from "../api/records";
import { signal } from "@preact/signals";
import type { Ref, Vm } from "../api/records";

/** The effects of removing a machine, apart from those on its VMs. */
export interface RemovalImpact {
  /** The reason why the machine cannot be removed now, or "" if it can. */
  needed: string;
  /** The effect on the pool's redundancy if the machine is a master; otherwise "". */
  warning: string;
}

/** An entry of host.preview_removal, SR.preview_forget or VM.preview_revert. */
export type Loss = {
  id: string;
  text: string;
  /** Why the pool refuses this loss, if it does. */
  blocker?: string;
};

/** Return the parameter `confirmed` of the call whose losses the user has seen. */
export const idsOf = (losses: Loss[]): string[] => losses.map(({ id }) => id);

export type MoveDisks = Enums["moved_disks"];

/** An entry of host.preview_evacuation. Only a copy has a `host`, and a `size` in bytes. */
export type Copy = {
  action: "copy" | "eject";
  text: string;
  host: Ref;
  size: string;
};

/** The effects of an evacuation or a removal on the host's local disks. */
export interface LocalDisks {
  /** The parameter `move_disks` for the call. It is empty if the leader cannot move disks. */
  parameter: [] | [MoveDisks];
  copies: Copy[];
  losses: Loss[];
  /** Whether the host's local storage holds more than the disks of its running VMs. */
  hasOthers: boolean;
  /** The reason why the disks cannot move, or "". */
  obstacle: string;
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
  disks: LocalDisks;
}

/** The plan that the Hosts view previews. */
export const plan = signal<Plan | null>(null);
