// A VM's drive, and the medium in it: among its devices, and beside its console, where installers ask for the next one.

import { past } from "../api/live";
import type { Vbd } from "../api/records";
import { attempt, runTask } from "../api/tasks";
import { refusal } from "../api/role";
import { Options, optionsOf } from "../form";
import { opensFirst } from "../opens-first";
import { isos } from "./create";

export function Drive({ vbd }: { vbd: Vbd }) {
  async function insert(iso: string) {
    if (!vbd.empty) await runTask("VBD.eject", vbd.ref);
    if (iso) await runTask("VBD.insert", vbd.ref, iso);
  }

  return (
    <li>
      <span>
        Drive <span class="detail">{vbd.device}</span>
      </span>
      <select
        {...opensFirst}
        aria-label="Medium in the drive"
        disabled={!!past.value || refusal("VBD.insert") !== ""}
        value={vbd.empty ? "" : vbd.VDI}
        onChange={(event) => attempt("Change the medium", insert(event.currentTarget.value))}
      >
        <Options of={[["", "empty"], ...optionsOf(isos())]} />
      </select>
    </li>
  );
}
