// The dialogs that edit the VM whose panel is open: its settings, schedule and replication.

import { signal, useSignal } from "@preact/signals";
import { useLayoutEffect, useRef } from "preact/hooks";
import { pastRecords, records } from "../api/live";
import { byName, type Ref, type Vm } from "../api/records";
import { Checkbox, EditForm, Field, optionsOf, Select, type FormValues } from "../form";
import { Modal } from "../form-dialog";
import { NumberField } from "../number-field";
import { Suggestions } from "../pickers";
import { PLACEMENTS } from "../vm-list/groups";
import { guests, hosts } from "../model/view";
import { settingsOf, updateVm } from "./changes";
import { HostReplicationForm } from "./host-replication-form";
import { addOptions, OptionFields, useVmRecords, type VmRecord } from "./options";
import { ScheduleForm } from "./schedule";
import { SiteReplicationForm } from "./site-replication-form";
import { spelled } from "../spellings";

const FORMS = {
  settings: { title: "Edit", Content: SettingsForm, isWide: true },
  schedule: { title: "Schedules and dependencies of", Content: ScheduleForm, isWide: true },
  hostReplication: { title: "Host replication of", Content: HostReplicationForm, isWide: false },
  siteReplication: { title: "Pool replication of", Content: SiteReplicationForm, isWide: false },
};

/** The form that is open, if any. */
export const openForm = signal<keyof typeof FORMS | null>(null);
const close = () => {
  openForm.value = null;
};

export function VmFormDialog({ vm }: { vm: Vm }) {
  useLayoutEffect(() => close, []);
  if (!openForm.value || pastRecords.value) return null;
  const { title, Content, isWide } = FORMS[openForm.value];
  return (
    <Modal title={`${title} ${vm.name_label}`} isWide={isWide} onClose={close}>
      <Content vm={vm} onDone={close} />
    </Modal>
  );
}

function Groups({ groups }: { groups: Ref[] }) {
  return (
    <>
      {[...records.vm_group.value.values()].sort(byName).map(({ ref, name_label, placement }) => (
        <Checkbox key={ref} name="group" value={ref} defaultChecked={groups.includes(ref)}>
          <span>
            Member of group {name_label} <span class="detail">{PLACEMENTS[placement]}</span>
          </span>
        </Checkbox>
      ))}
    </>
  );
}

/** Return `shown` if a text area has only normalized its line breaks. */
const sameText = (entered: string, shown: string) =>
  entered.replace(/\r\n?/g, "\n") === shown.replace(/\r\n?/g, "\n") ? shown : entered;

function SettingsForm({ vm, onDone }: { vm: Vm; onDone: () => void }) {
  // The record when the form was opened: only fields that differ from it are saved.
  const { value: shown } = useSignal(vm);
  const original = settingsOf(shown);
  const options = useRef<VmRecord | undefined>(undefined);
  const loaded = useVmRecords(vm);
  options.current ??= loaded?.current;
  const isHalted = vm.power_state === "Halted";

  async function save(form: FormValues) {
    // If the rounded value was not edited, keep the exact value.
    const memory = Number(form.text("memory"));
    const isSameMemory = memory === Number(original.memoryGib.toFixed(2));
    const desired = {
      name: form.text("name"),
      description: sameText(form.text("description"), original.description),
      memoryGib: isSameMemory ? original.memoryGib : memory,
      cpus: Number(form.text("cpus")),
      tags:
        form.text("tags") === original.tags.join(", ")
          ? original.tags
          : form
              .text("tags")
              .split(",")
              .map((tag) => tag.trim())
              .filter(Boolean),
      folder: form.text("folder"),
      autostart: form.has("autostart"),
      isProtected: form.has("protected"),
      hasDeletionProtection: form.has("deletion-protection"),
      preferredHost: form.has("home") ? form.text("home") : original.preferredHost,
      groups: form.getAll("group").map(String).sort(),
    };
    await updateVm(
      shown,
      desired,
      (changes) => options.current && addOptions(changes, vm.ref, options.current, form),
    );
  }

  return (
    <EditForm kind="vm-settings" label={`Settings of ${vm.name_label}`} save={save} onDone={onDone}>
      <div class="fields">
        <Field
          label="Name"
          name="name"
          {...spelled("name")}
          required
          defaultValue={original.name}
        />
        <Field label="Tags (comma-separated)" name="tags" defaultValue={original.tags.join(", ")} />
        <Field
          label="Folder"
          name="folder"
          list="folders"
          placeholder="/shop/web"
          defaultValue={original.folder}
        />
        <Suggestions
          id="folders"
          values={guests.value.flatMap((each) => each.other_config.folder ?? [])}
        />
      </div>
      <label>
        Description
        <textarea name="description" rows={2} defaultValue={original.description} />
      </label>
      <div class="field-grid">
        <NumberField label="Memory (GiB)" name="memory" value={original.memoryGib} min={0.01} />
        <NumberField label="CPUs" name="cpus" value={original.cpus} min={1} step="1" />
        {hosts.value.length > 1 && (
          <Select
            label="Preferred host"
            name="home"
            initial={original.preferredHost}
            options={[["", "none"], ...optionsOf(hosts.value)]}
          />
        )}
      </div>
      {!isHalted && (
        <p class="detail">
          Memory and CPUs are added immediately if possible. Other hardware changes apply at the
          next start.
        </p>
      )}
      <Groups groups={original.groups} />
      <Checkbox name="autostart" defaultChecked={original.autostart}>
        Start automatically after a host power failure
      </Checkbox>
      <Checkbox name="protected" defaultChecked={original.isProtected}>
        Protect with high availability (restart on another host after a failure)
      </Checkbox>
      <Checkbox name="deletion-protection" defaultChecked={original.hasDeletionProtection}>
        Deletion protection (the VM and its disks cannot be deleted)
      </Checkbox>
      {options.current && <OptionFields record={options.current} />}
    </EditForm>
  );
}
