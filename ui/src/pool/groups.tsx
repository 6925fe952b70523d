// Groups of VMs that are kept on one host, or on different ones. A VM's settings say in which it is.

import { past, records } from "../api/live";
import { byName, type VmGroup } from "../api/records";
import { may } from "../api/role";
import { attempt, runTask } from "../api/tasks";
import { Allowed } from "../allowed";
import { ask } from "../ask";
import { Changeable } from "../changeable";
import { Field, Form, Select, type Values } from "../form";
import { guests, namesIn } from "./view";

export const PLACEMENTS: Record<VmGroup["placement"], string> = {
  anti_affinity: "on different hosts, if there is room",
  strict_anti_affinity: "on different hosts, or they do not start",
  affinity: "on one host, if there is room",
  strict_affinity: "on one host, or they do not start",
  normal: "wherever there is room",
};

export function Groups() {
  const groups = [...records.vm_group.value.values()].sort(byName);
  if (groups.length === 0 && (past.value || !may("VM_group.create"))) return null;

  function submit(values: Values, end: () => void) {
    const record = { name_label: values.get("name"), name_description: "", placement: values.get("placement") };
    void attempt(`Add the group ${record.name_label}`, runTask("VM_group.create", record).then(end));
  }

  return (
    <section class="card" aria-label="Groups">
      <h2>Groups</h2>
      {groups.length === 0 && <p class="detail">VMs of a group are kept on different hosts, or together on one.</p>}
      <ul class="devices">{groups.map((group) => <Row key={group.ref} group={group} />)}</ul>
      <Changeable label="Add a group" to="VM_group.create">
        {(end, cancel) => (
          <Form class="fields" aria-label="Add a group" onSend={(values) => submit(values, end)}>
            <Field label="Name" name="name" required />
            <Select isWide label="Its VMs run" name="placement" options={Object.entries(PLACEMENTS).filter(([value]) => value !== "normal")} />
            <button class="primary">Add</button>
            {cancel}
          </Form>
        )}
      </Changeable>
    </section>
  );
}

function Row({ group }: { group: VmGroup }) {
  const name = group.name_label;
  const vms = guests.value.filter((vm) => vm.groups.includes(group.ref));

  async function remove() {
    const detail = "Its VMs stay, and run wherever there is room.";
    if (await ask({ title: `Remove the group ${name}?`, detail, verb: "Remove", isHarsh: true })) await runTask("VM_group.destroy", group.ref);
  }

  return (
    <li>
      <div>
        {name} <span class="detail">{PLACEMENTS[group.placement]}</span>
        <div class="detail">{namesIn(vms) || "No VM yet: choose it in a VM's settings, by Edit."}</div>
      </div>
      <Allowed to="VM_group.destroy">
        <button class="harsh" disabled={!!past.value} aria-label={`Remove the group ${name}`} onClick={() => void attempt(`Remove the group ${name}`, remove())}>Remove</button>
      </Allowed>
    </li>
  );
}
