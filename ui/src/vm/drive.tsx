// A VM's CD drive. It is shown on the Devices tab and below the console, where installers ask for the next medium.

import { changesOf } from "../api/changes";
import { pastRecords } from "../api/live";
import type { Vbd } from "../api/records";
import { reportFailure, runTask } from "../api/tasks";
import { permissionError } from "../api/role";
import { Options, optionsOf } from "../form";
import { openOnKey } from "../open-on-key";
import { isos } from "./create";

export function Drive({ vbd }: { vbd: Vbd }) {
  const insert = (iso: string) =>
    iso
      ? changesOf((changes) => changes.add("VBD.insert", vbd.ref, iso, true)).apply()
      : runTask("VBD.eject", vbd.ref);

  return (
    <li>
      <span>
        CD drive <span class="detail">{vbd.device}</span>
      </span>
      <select
        {...openOnKey}
        aria-label={`CD drive medium ${vbd.device}`.trim()}
        disabled={!!pastRecords.value || permissionError("VBD.insert") !== ""}
        value={vbd.empty ? "" : vbd.VDI}
        onChange={(event) => reportFailure("Change medium", insert(event.currentTarget.value))}
      >
        <Options of={[["", "empty"], ...optionsOf(isos())]} />
      </select>
    </li>
  );
}
