// The form that sets up, edits and stops the replication of a VM to another pool.

import type { ParametersOf } from "../api/methods";
import { lookUp } from "../untrusted";
import { Changes } from "../api/changes";
import { useSignal } from "@preact/signals";
import type { Vm } from "../api/records";
import { showDialog } from "../dialog";
import { confirmEdit } from "../confirm-edit";
import { EditForm } from "../form";
import { NumberField } from "../number-field";
import { call } from "../api/xenapi";
import { remotePools } from "./site-replication";

const MINUTE_S = 60;

export function SiteReplicationForm({ vm, onDone }: { vm: Vm; onDone: () => void }) {
  // The policy when the form was opened, so that status updates do not reset the user's input.
  const { value: original } = useSignal(vm.site_replication);
  const site = original.pool ?? "";
  const [last = 1, daily = 0, weekly = 0, monthly = 0] = (original.keep ?? "12,7")
    .split(",")
    .map(Number);
  const destinations = [...new Set([...(site ? [site] : []), ...remotePools()])];

  async function save(form: FormData) {
    const keep = ["last", "daily", "weekly", "monthly"].map((name) => Number(form.get(name)));
    while (keep.length > 2 && keep.at(-1) === 0) keep.pop();
    const parameters: ParametersOf<"VM.replicate_to_pool"> = [
      vm.ref,
      String(form.get("site")),
      Math.round(MINUTE_S * Number(form.get("every"))),
      keep,
    ];
    if (!(await confirmEdit("VM.replicate_to_pool", ...parameters))) return false;
    const detail = `The replicas in ${site} remain. The working snapshot here is deleted.`;
    if (
      site &&
      form.get("site") !== site &&
      !(await showDialog({ title: "Change destination pool", detail, confirmLabel: "Change" }))
    )
      return false;
    const changes = new Changes();
    for (const key of ["pool", "every", "keep"])
      changes.expect("VM", vm.ref, `site_replication:${key}`, lookUp(original, key));
    changes.add("VM.replicate_to_pool", ...parameters);
    return changes.apply();
  }

  async function stopReplication() {
    const detail =
      `No further replicas are created. The replicas in ${site} remain, and the working ` +
      "snapshot here is deleted.";
    return (
      !!(await showDialog({
        title: `Stop replication of ${vm.name_label}`,
        detail,
        confirmLabel: "Stop replication",
        isDestructive: true,
      })) && call("VM.replicate_to_pool", vm.ref, "")
    );
  }

  return (
    <EditForm
      kind="site-replication"
      label={`Replication of ${vm.name_label} to another pool`}
      save={save}
      onDone={onDone}
      removal={site ? { label: "Stop replication", run: stopReplication } : undefined}
    >
      <p class="detail">
        If this pool fails, the remote pool can run the VM from its latest replica.
      </p>
      <label>
        Destination pool
        <select name="site">
          {destinations.map((name) => (
            <option key={name} value={name}>
              {name}
            </option>
          ))}
        </select>
      </label>
      <NumberField
        label="Interval in minutes"
        name="every"
        value={Number(original.every ?? 15 * MINUTE_S) / MINUTE_S}
        min={0}
      />
      <div class="fields narrow">
        <NumberField label="Keep last" name="last" value={last} min={1} step="1" />
        <NumberField label="Keep daily" name="daily" value={daily} min={0} step="1" />
        <NumberField label="Keep weekly" name="weekly" value={weekly} min={0} step="1" />
        <NumberField label="Keep monthly" name="monthly" value={monthly} min={0} step="1" />
      </div>
      {site && (
        <p class="detail">A shorter retention takes effect only when it is also set in {site}.</p>
      )}
    </EditForm>
  );
}
