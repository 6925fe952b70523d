// The VM power actions that only menus offer. They are not part of the first load.

import type { Action } from "./actions";

/** Less common actions, which are shown in the More menu. */
export const MENU_ACTIONS: Action[] = [
  {
    label: "Suspend",
    icon: "suspend",
    operation: "suspend",
    method: "VM.suspend",
    parameters: [],
    states: ["Running"],
    disruption: "The memory is saved to storage, and the guest stops until you resume it.",
  },
  {
    label: "Pause",
    icon: "pause",
    operation: "pause",
    method: "VM.pause",
    parameters: [],
    states: ["Running"],
    disruption: "The guest stops responding until you unpause it.",
  },
];

const DATA_LOSS = "Unsaved data in the guest will be lost.";

export const FORCED_ACTIONS: Action[] = [
  {
    label: "Power off",
    icon: "power",
    operation: "hard_shutdown",
    method: "VM.hard_shutdown",
    parameters: [],
    states: ["Running", "Paused", "Suspended"],
    disruption: DATA_LOSS,
    isDestructive: true,
  },
  {
    label: "Reset",
    icon: "reboot",
    operation: "hard_reboot",
    method: "VM.hard_reboot",
    parameters: [],
    states: ["Running", "Paused"],
    disruption: DATA_LOSS,
    isDestructive: true,
  },
];
