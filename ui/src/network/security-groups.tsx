// Security groups: their table and forms, and the checkboxes that assign them to a NIC or a network.

import { useSignal } from "@preact/signals";
import { changesOf } from "../api/changes";
import { pastRecords, records } from "../api/live";
import { byName, type Network, type SecurityGroup } from "../api/records";
import { reportFailure, runTask } from "../api/tasks";
import { EmptyState } from "../card";
import { showDialog } from "../dialog";
import { Checkbox, EditForm, Field, type FormValues } from "../form";
import { FormDialog } from "../form-dialog";
import { IconButton } from "../icon";
import { formatNames } from "../model/view";
import { RequirePermission } from "../require-permission";
import { spelled } from "../spellings";
import { Table, type Column } from "../table";

const LISTED_MAX = 3;

export const securityGroups = () => [...records.security_group.value.values()].sort(byName);

function usersOf({ name_label: name }: SecurityGroup) {
  const vifs = [...records.vif.value.values()].filter((vif) => vif.security_groups.includes(name));
  const vms = vifs.flatMap((vif) => records.vm.value.get(vif.VM) ?? []);
  const networks = [...records.network.value.values()];
  return [
    ...networks.filter((network) => network.default_security_groups.includes(name)),
    ...new Set(vms.filter((vm) => !vm.is_a_snapshot).sort(byName)),
  ];
}

function describeRules({ rules }: SecurityGroup): string {
  const more = rules.length > LISTED_MAX ? ` and ${rules.length - LISTED_MAX} more` : "";
  return rules.slice(0, LISTED_MAX).join("; ") + more || "Nothing";
}

const COLUMNS: Column<SecurityGroup>[] = [
  { label: "Name", value: (group) => group.name_label },
  { label: "Allows", kind: "text", cell: describeRules },
  {
    label: "Used by",
    kind: "text",
    needs: "medium",
    cell: (group) =>
      formatNames(usersOf(group), LISTED_MAX) || (
        <span class="detail">Nothing. To assign it, edit an interface of a VM.</span>
      ),
  },
];

export function SecurityGroups() {
  return (
    <>
      <div class="toolbar">
        <p>An interface with security groups passes only the traffic that they allow.</p>
        <FormDialog label="Add security group" icon="add" method="security_group.create">
          {(close) => <NewGroup close={close} />}
        </FormDialog>
      </div>
      <Table
        label="Security groups"
        rows={securityGroups()}
        isPresorted
        columns={COLUMNS}
        keyOf={(group) => group.ref}
        nameOf={(group) => `Security group ${group.name_label}`}
        actions={(group) => <Actions group={group} />}
        empty={<EmptyState icon="network" title="No security groups" />}
      />
    </>
  );
}

function Actions({ group }: { group: SecurityGroup }) {
  const [name, isUsed] = [`security group ${group.name_label}`, usersOf(group).length > 0];

  async function remove() {
    const question = { title: `Delete ${name}`, detail: "No VM or network has this group." };
    if (await showDialog({ ...question, confirmLabel: "Delete", isDestructive: true }))
      await runTask("security_group.destroy", group.ref);
  }

  return (
    <>
      <FormDialog label={`Edit ${name}`} icon="edit" isCompact method="security_group.set_rules">
        {(close) => <EditGroup group={group} close={close} />}
      </FormDialog>
      <RequirePermission method="security_group.destroy">
        <IconButton
          icon="delete"
          class="danger"
          label={`Delete ${name}`}
          title={isUsed ? "The group is in use." : ""}
          disabled={!!pastRecords.value || isUsed}
          onClick={() => void reportFailure(`Delete ${name}`, remove())}
        />
      </RequirePermission>
    </>
  );
}

const rulesIn = (values: FormValues): string[] =>
  values
    .text("rules")
    .split("\n")
    .map((line) => line.trim())
    .filter(Boolean);

function GroupFields({ description, rules }: { description: string; rules: string[] }) {
  return (
    <>
      <Field label="Description" name="description" defaultValue={description} />
      <label class="wide">
        Rules
        <textarea name="rules" rows={8} spellcheck={false} defaultValue={rules.join("\n")} />
      </label>
      <p class="detail">
        One rule on each line, such as <code>in tcp 22,8000-8100 from 192.0.2.0/24</code>,{" "}
        <code>in icmp</code> or <code>out any</code>. Replies always pass.
      </p>
    </>
  );
}

function NewGroup({ close }: { close: () => void }) {
  const save = (values: FormValues) =>
    runTask("security_group.create", {
      name_label: values.text("name"),
      name_description: values.text("description"),
      rules: rulesIn(values),
    });
  return (
    <EditForm
      kind="add-security-group"
      label="Add security group"
      saveLabel="Add"
      save={save}
      onDone={close}
    >
      <Field label="Name" name="name" {...spelled("name")} required />
      <GroupFields description="" rules={["out any"]} />
    </EditForm>
  );
}

function EditGroup({ group, close }: { group: SecurityGroup; close: () => void }) {
  const { ref, name_label, name_description, rules } = useSignal(group).value;
  const save = (values: FormValues) =>
    changesOf((changes) => {
      changes.set(
        "security_group",
        ref,
        "name_description",
        name_description,
        values.text("description"),
      );
      changes.set("security_group", ref, "rules", rules, rulesIn(values));
    }).apply();
  return (
    <EditForm
      kind="security-group"
      label={`Security group ${name_label}`}
      save={save}
      onDone={close}
    >
      <GroupFields description={name_description} rules={rules} />
    </EditForm>
  );
}

/** A checkbox for each group, and for each `chosen` name whose group is missing. */
export function GroupChoices({ chosen, disabled }: { chosen: string[]; disabled?: boolean }) {
  const names = securityGroups().map((group) => group.name_label);
  return [...new Set([...names, ...chosen])].map((name) => (
    <Checkbox
      key={name}
      name="security-group"
      value={name}
      defaultChecked={chosen.includes(name)}
      disabled={disabled}
    >
      Security group {name}
      {!names.includes(name) && " (missing)"}
    </Checkbox>
  ));
}

/** Return the groups that are ticked in `GroupChoices`, or `shown` itself if they are the same. */
export function chosenGroups(values: FormValues, shown: string[]): string[] {
  const chosen = values.getAll("security-group") as string[];
  return chosen.length === shown.length && chosen.every((name) => shown.includes(name))
    ? shown
    : chosen;
}

export function DefaultGroupsForm({ network, close }: { network: Network; close: () => void }) {
  const { ref, name_label, default_security_groups: shown } = useSignal(network).value;
  const save = (values: FormValues) =>
    changesOf((changes) =>
      changes.set("network", ref, "default_security_groups", shown, chosenGroups(values, shown)),
    ).apply();
  return (
    <EditForm
      kind="default-groups"
      label={`Default groups of ${name_label}`}
      save={save}
      onDone={close}
    >
      <GroupChoices chosen={shown} />
      <p class="detail">
        Interfaces that are added to the network or moved into it get these groups.
      </p>
    </EditForm>
  );
}
