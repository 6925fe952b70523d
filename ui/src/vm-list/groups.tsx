// Affinity and anti-affinity groups. VMs are assigned to groups in their own settings.

import { pastRecords, records } from "../api/live";
import { byName, type VmGroup } from "../api/records";
import { reportFailure, runTask } from "../api/tasks";
import { RequirePermission } from "../require-permission";
import { showDialog } from "../dialog";
import { FormDialog } from "../form-dialog";
import { Field, Form, Select, type FormValues } from "../form";
import { guests, formatNames } from "../model/view";
import { EmptyState } from "../card";
import { Table, type Column } from "../table";
import { IconButton } from "../icon";
import { spelled } from "../spellings";

export const PLACEMENTS: Record<VmGroup["placement"], string> = {
  anti_affinity: "anti-affinity (prefer different hosts)",
  strict_anti_affinity: "strict anti-affinity (require different hosts)",
  affinity: "affinity (prefer the same host)",
  strict_affinity: "strict affinity (require the same host)",
  normal: "no placement rule",
};

const membersOf = (group: VmGroup) => guests.value.filter((vm) => vm.groups.includes(group.ref));

const COLUMNS: Column<VmGroup>[] = [
  { label: "Name", value: (group) => group.name_label },
  { label: "Placement", value: (group) => PLACEMENTS[group.placement] },
  {
    label: "Members",
    kind: "text",
    needs: "medium",
    cell: (group) =>
      formatNames(membersOf(group)) || (
        <span class="detail">No VMs. To add a VM, select it and click Edit.</span>
      ),
  },
];

export function Groups() {
  return (
    <Table
      label="Groups"
      rows={[...records.vm_group.value.values()].sort(byName)}
      columns={COLUMNS}
      keyOf={(group) => group.ref}
      nameOf={(group) => group.name_label}
      actions={(group) => <RemoveButton group={group} />}
      empty={
        <EmptyState icon="vm" title="No groups">
          A group keeps its VMs on different hosts (anti-affinity) or on the same host (affinity).
        </EmptyState>
      }
    />
  );
}

export function AddGroup() {
  function submit(values: FormValues, close: () => void) {
    const record = {
      name_label: values.text("name"),
      name_description: "",
      placement: values.text("placement") as VmGroup["placement"],
    };
    return reportFailure(
      `Add group ${record.name_label}`,
      runTask("VM_group.create", record).then(close),
    );
  }

  return (
    <FormDialog label="Add group" icon="add" method="VM_group.create">
      {(close, cancel) => (
        <Form kind="add-group" aria-label="Add group" onValues={(values) => submit(values, close)}>
          <Field label="Name" name="name" {...spelled("name")} required />
          <Select
            label="Placement rule"
            name="placement"
            options={Object.entries(PLACEMENTS).filter(([value]) => value !== "normal")}
          />
          <div class="buttons">
            {cancel}
            <button type="submit" class="primary">
              Add
            </button>
          </div>
        </Form>
      )}
    </FormDialog>
  );
}

function RemoveButton({ group: { ref, name_label: name } }: { group: VmGroup }) {
  async function remove() {
    const detail = "The VMs are kept, but the placement rule no longer applies to them.";
    if (
      await showDialog({
        title: `Remove group ${name}`,
        detail,
        confirmLabel: "Remove",
        isDestructive: true,
      })
    )
      await runTask("VM_group.destroy", ref);
  }

  return (
    <RequirePermission method="VM_group.destroy">
      <IconButton
        icon="delete"
        class="danger"
        label={`Remove group ${name}`}
        disabled={!!pastRecords.value}
        onClick={() => void reportFailure(`Remove group ${name}`, remove())}
      />
    </RequirePermission>
  );
}
