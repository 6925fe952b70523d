// Asks what a new VM shall be, and makes it.

import { useSignal, type Signal } from "@preact/signals";
import { useEffect } from "preact/hooks";
import { followDevices, records } from "../api/live";
import type { Ref, Sr, Vdi } from "../api/records";
import { refusal } from "../api/role";
import { run, unbroken } from "../api/tasks";
import { call } from "../api/xenapi";
import { useDialog } from "../ask";
import { Choice, Field, Form, Options, optionsOf, Select, useWork, type Values } from "../form";
import { NumberField } from "../number-field";
import { go, isCreating, linkTo, memoryOf, templates } from "../pool/view";
import { diskSrs, shareHost, srOptions } from "../storage/choice";
import { createVm, diskOf, getsNewDisk } from "./changes";

const GIB = 2 ** 30;

export function CreateVm() {
  const dialog = useDialog(() => (isCreating.value = false));
  const chosen = useSignal("");
  const source = useSignal("");
  const { carryOut, isBusy, problem } = useWork();
  // Most people want to install something.
  const usual = templates.value.find((vm) => vm.name_label === "Other install media") ?? templates.value[0];
  const template = records.vm.value.get(chosen.value) ?? usual;

  useEffect(followDevices, []);

  async function create(form: Values) {
    const isImage = images().some((vdi) => vdi.ref === source.value);
    const vm = await unbroken(createVm({
      name: form.text("name"),
      description: form.text("description"),
      template: template?.ref ?? "",
      memoryGib: Number(form.text("memory")),
      cpus: Number(form.text("cpus")),
      diskGib: Number(form.text("disk")),
      sr: form.text("sr"),
      iso: isImage ? "" : source.value,
      image: isImage ? source.value : "",
      sshKey: form.text("ssh-key"),
      network: form.text("network"),
    }));
    isCreating.value = false;
    go({ vm: await call<string>("VM.get_uuid", vm), tab: source.value && !isImage ? "console" : "" });
    if (form.has("start")) void run(`Start ${form.text("name")}`, "VM.start", vm, false, false);
  }

  return (
    <dialog ref={dialog} aria-labelledby="create-title" onClose={() => (isCreating.value = false)}>
      <Form onSend={(values) => carryOut(create(values))}>
        <h2 id="create-title">New VM</h2>
        <Field label="Name" name="name" required autofocus maxLength={255} />
        <Select label="Template" aria-describedby="template-description" value={template?.ref} options={optionsOf(templates.value)} onChoose={(vm) => (chosen.value = vm)} />
        <p id="template-description" class="detail">{template?.name_description}</p>
        <Source chosen={source} />
        <div class="fields" key={template?.ref}>
          <NumberField label="Memory, GiB" name="memory" value={template ? memoryOf(template) / GIB : 1} least={0.1} obstacle={refusal("VM.set_memory")} />
          <NumberField label="CPUs" name="cpus" value={template?.VCPUs_at_startup ?? 1} least={1} step="1" />
          {getsNewDisk(template) && <NumberField label="Disk, GiB" name="disk" value={diskOf(template) / GIB} least={0.1} />}
        </div>
        {getsNewDisk(template) && <DiskPlace source={source.value} />}
        {/* A new one as soon as the networks are known: the first of them is chosen. */}
        <Select label="Network" name="network" key={records.network.value.size} options={[...optionsOf(records.network.value.values()), ["", "none"]]} />
        <Field label="Description" name="description" />
        <Choice name="start" defaultChecked>Start it</Choice>
        <div class="buttons">
          {problem}
          <button type="button" onClick={() => (isCreating.value = false)}>Cancel</button>
          <button class="primary" disabled={isBusy}>{isBusy ? "Creating…" : "Create"}</button>
        </div>
      </Form>
    </dialog>
  );
}

/** What is on the new VM: an installer in its drive, or a copy of a disk, such as a cloud image. */
function Source({ chosen }: { chosen: Signal<string> }) {
  const libraries = [...records.sr.value.values()].filter((sr) => sr.content_type === "iso");
  return (
    <>
      <label>
        Install from
        <span class="row">
          <select name="source" onChange={(event) => (chosen.value = event.currentTarget.value)}>
            <option value="">nothing</option>
            <optgroup label="Installers"><Options of={optionsOf(isos())} /></optgroup>
            <optgroup label="A copy of a disk"><Options of={optionsOf(images())} /></optgroup>
          </select>
          <button
            type="button"
            title="Look for new ISO files in the libraries"
            onClick={() => libraries.forEach((sr) => void run(`Look into ${sr.name_label}`, "SR.scan", sr.ref))}
          >
            Look again
          </button>
        </span>
      </label>
      {/* Networks come along with them, and each pool has one. */}
      {isos().length + images().length === 0 && records.network.value.size > 0 && (
        <p class="detail">
          There is nothing to install from yet. <a href={linkTo({ view: "storage" })}>Bring an ISO file or the image of a disk</a>
        </p>
      )}
      {images().some((vdi) => vdi.ref === chosen.value) && (
        <Field label="Public SSH key, for cloud images" name="ssh-key" placeholder="ssh-ed25519 …" />
      )}
    </>
  );
}

/** Where the new disk is: storage that some host reaches together with what the VM is installed from. Beside an image, a copy of it is quick. */
function DiskPlace({ source }: { source: Ref }) {
  const from = records.vdi.value.get(source)?.SR;
  const isBeside = (sr: Sr) => Number(sr.ref === from && images().some((vdi) => vdi.ref === source));
  const fitting = diskSrs().filter((sr) => !from || shareHost(sr.ref, from)).sort((one, other) => isBeside(other) - isBeside(one));
  return <Select label="Storage" name="sr" key={fitting.map((sr) => sr.ref).join()} options={srOptions(fitting)} />;
}

const isIso = (vdi: Vdi) => records.sr.value.get(vdi.SR)?.content_type === "iso" || /\.iso$/i.test(vdi.name_label);

/** Installers: the files of ISO libraries, and those that were imported into other storage. */
export const isos = () => [...records.vdi.value.values()].filter((vdi) => !vdi.missing && isIso(vdi));

/** Disks of no VM. */
export const images = () =>
  [...records.vdi.value.values()].filter(
    (vdi) => vdi.managed && !vdi.missing && !vdi.is_a_snapshot && vdi.VBDs.length === 0 && !isIso(vdi),
  );
