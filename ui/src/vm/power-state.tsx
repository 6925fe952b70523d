// The indicator of a VM's power state.

import type { Vm } from "../api/records";
import { hostProblemOf } from "../model/view";

export function PowerState({ vm }: { vm: Vm }) {
  const problem = hostProblemOf(vm);
  const label = problem ? `${vm.power_state}? ${problem}` : vm.power_state;
  return (
    <span
      class={`state ${problem ? "unknown" : vm.power_state.toLowerCase()}`}
      role="img"
      aria-label={label}
      title={label}
    />
  );
}
