// The New VM dialog.

import { useSignal, type Signal } from "@preact/signals";
import { useEffect } from "preact/hooks";
import { watchDetails, records } from "../api/live";
import { isFullyLoaded, type Ref, type Sr, type Vdi, type Vm } from "../api/records";
import { permissionError } from "../api/role";
import { runAndReport, guardUnload } from "../api/tasks";
import { call } from "../api/xenapi";
import { useDialog } from "../dialog";
import {
  Checkbox,
  Field,
  Form,
  Options,
  optionsOf,
  Select,
  useFormAction,
  type FormValues,
} from "../form";
import { NumberField } from "../number-field";
import { formatNames, navigate, isCreating, linkTo, memoryOf, templates } from "../model/view";
import { diskSrs, shareHost, srOptions } from "../storage/sr-options";
import { createVm, templateDiskSize, getsNewDisk } from "./changes";

const GIB = 2 ** 30;

export function CreateVm() {
  const dialog = useDialog(() => (isCreating.value = false));
  const selected = useSignal("");
  const source = useSignal("");
  const task = useSignal("");
  const { runAction, isBusy, errorAlert } = useFormAction();
  // The default template, because most users install from an ISO.
  const defaultTemplate =
    templates.value.find((vm) => vm.name_label === "Other install media") ?? templates.value[0];
  const template = records.vm.value.get(selected.value) ?? defaultTemplate;

  useEffect(watchDetails, []);

  async function create(form: FormValues) {
    const isImage = images().some((vdi) => vdi.ref === source.value);
    const vm = await guardUnload(
      createVm(
        {
          name: form.text("name"),
          description: form.text("description"),
          template: template?.ref ?? "",
          memoryGib: Number(form.text("memory")),
          cpus: Number(form.text("cpus")),
          diskGib: Number(form.text("disk")),
          sr: form.text("sr"),
          iso: isImage ? "" : source.value,
          drivers: form.text("drivers"),
          image: isImage ? source.value : "",
          sshKey: form.text("ssh-key"),
          network: form.text("network"),
        },
        (ref) => (task.value = ref),
      ),
    );
    isCreating.value = false;
    navigate({
      vm: await call<string>("VM.get_uuid", vm),
      tab: source.value && !isImage ? "console" : "",
    });
    if (form.has("start"))
      void runAndReport(`Start ${form.text("name")}`, "VM.start", vm, false, false);
  }

  return (
    <dialog ref={dialog} aria-labelledby="create-title" onClose={() => (isCreating.value = false)}>
      <Form onValues={(values) => runAction(create(values))}>
        <h2 id="create-title">New VM</h2>
        <Field label="Name" name="name" required autofocus maxLength={255} />
        <Select
          label="Template"
          aria-describedby="template-description"
          value={template?.ref}
          options={optionsOf(templates.value)}
          onPick={(vm) => (selected.value = vm)}
        />
        <p id="template-description" class="detail">
          {template?.name_description}
        </p>
        <Source selected={source} />
        <div class="fields" key={template?.ref}>
          <NumberField
            label="Memory (GiB)"
            name="memory"
            value={template ? memoryOf(template) / GIB : 1}
            min={0.1}
            disabledReason={permissionError("VM.set_memory")}
          />
          <NumberField
            label="CPUs"
            name="cpus"
            value={template?.VCPUs_at_startup ?? 1}
            min={1}
            step="1"
          />
          {getsNewDisk(template) && (
            <NumberField
              label="Disk (GiB)"
              name="disk"
              value={templateDiskSize(template) / GIB}
              min={0.1}
            />
          )}
        </div>
        <StorageSelect source={source.value} isCloned={!getsNewDisk(template)} />
        <NetworkSelect template={template} />
        <Field label="Description" name="description" />
        <Checkbox name="start" defaultChecked>
          Start after creation
        </Checkbox>
        <div class="buttons">
          {errorAlert}
          {isBusy && <Progress task={task.value} />}
          <button type="button" onClick={() => (isCreating.value = false)}>
            Cancel
          </button>
          <button type="submit" class="primary" disabled={isBusy}>
            {isBusy ? "Creating…" : "Create"}
          </button>
        </div>
      </Form>
    </dialog>
  );
}

/** The progress of the installation. The dialog covers the list of running tasks. */
function Progress({ task }: { task: Ref }) {
  return (
    <progress aria-label="Progress" value={records.task.value.get(task)?.progress || undefined} />
  );
}

/**
 * The selector for the installation source: an ISO in the CD drive, or a copy of a disk such as a
 * cloud image. It includes a button that rescans the ISO libraries, a selector for a second CD
 * and, if a disk is selected, a field for an SSH key.
 */
function Source({ selected }: { selected: Signal<string> }) {
  const libraries = [...records.sr.value.values()].filter((sr) => sr.content_type === "iso");
  const sourceSr = records.vdi.value.get(selected.value)?.SR ?? "";
  const otherIsos = isos().filter(
    (vdi) => vdi.ref !== selected.value && shareHost(vdi.SR, sourceSr),
  );
  return (
    <>
      <label>
        Install from
        <span class="row">
          <select name="source" onChange={(event) => (selected.value = event.currentTarget.value)}>
            <option value="">No media</option>
            <optgroup label="ISO files">
              <Options of={optionsOf(isos())} />
            </optgroup>
            <optgroup label="Disk images (copied)">
              <Options of={optionsOf(images())} />
            </optgroup>
          </select>
          <button
            type="button"
            title="Rescan the ISO libraries for new files"
            onClick={() =>
              libraries.forEach(
                (sr) => void runAndReport(`Rescan ${sr.name_label}`, "SR.scan", sr.ref),
              )
            }
          >
            Rescan
          </button>
        </span>
      </label>
      {/* Networks are loaded together with disks and every pool has one, so their presence means
          that loading has finished. */}
      {isos().length + images().length === 0 && records.network.value.size > 0 && (
        <p class="detail">
          No installation media are available.{" "}
          <a href={linkTo({ view: "storage" })}>Import an ISO file or disk image</a>
        </p>
      )}
      {selected.value && otherIsos.length > 0 && (
        <Select
          label="Second CD (for example, virtio drivers)"
          name="drivers"
          options={[["", "None"], ...optionsOf(otherIsos)]}
        />
      )}
      {images().some((vdi) => vdi.ref === selected.value) && (
        <Field
          label="Public SSH key (for cloud images)"
          name="ssh-key"
          placeholder="ssh-ed25519 …"
        />
      )}
    </>
  );
}

/**
 * The network selector. A VM keeps the interfaces of its template. Only a built-in template
 * preselects a network, because another template may contain a guest that must not reach it.
 */
function NetworkSelect({ template }: { template: Vm | undefined }) {
  const networks = optionsOf(records.network.value.values());
  const hasInterfaces = !!template?.VIFs.length;
  const isBare = !!template && isFullyLoaded(template) && template.is_default_template;
  const none: [string, string] = ["", hasInterfaces ? "None" : "No network"];
  const inherited = (template?.VIFs ?? []).flatMap((ref) => {
    const network = records.network.value.get(records.vif.value.get(ref)?.network ?? "");
    return network ? [network] : [];
  });
  return (
    <>
      {/* The key recreates the list when its options change, which selects the first one. */}
      <Select
        label={hasInterfaces ? "Additional network" : "Network"}
        name="network"
        key={`${networks.length} ${isBare} ${hasInterfaces}`}
        options={isBare ? [...networks, none] : [none, ...networks]}
      />
      {hasInterfaces && <p class="detail">Networks of the template: {formatNames(inherited)}</p>}
    </>
  );
}

/**
 * The storage selector. It offers the disk SRs that share a host with the installation source, or
 * all disk SRs if there is no source. An image's own SR comes first, because copying within an SR
 * is fast. The disks of a template (`isCloned`) stay in their SR by default.
 */
function StorageSelect({ source, isCloned }: { source: Ref; isCloned: boolean }) {
  const sourceSr = records.vdi.value.get(source)?.SR;
  const isImageSr = (sr: Sr) =>
    Number(sr.ref === sourceSr && images().some((vdi) => vdi.ref === source));
  const candidates = diskSrs()
    .filter((sr) => !sourceSr || shareHost(sr.ref, sourceSr))
    .sort((a, b) => isImageSr(b) - isImageSr(a));
  return (
    <Select
      label="Storage"
      name="sr"
      key={[isCloned, ...candidates.map((sr) => sr.ref)].join()}
      options={
        isCloned ? [["", "Same as the template"], ...srOptions(candidates)] : srOptions(candidates)
      }
    />
  );
}

/**
 * Return the VDIs that users provide. Snapshots, base images, missing disks and the pool's own
 * data, such as suspend images, are excluded.
 */
const media = () =>
  [...records.vdi.value.values()].filter(
    (vdi) =>
      ["user", "system"].includes(vdi.type) && vdi.managed && !vdi.missing && !vdi.is_a_snapshot,
  );

const isIso = (vdi: Vdi) =>
  records.sr.value.get(vdi.SR)?.content_type === "iso" || /\.iso$/i.test(vdi.name_label);

/**
 * Return the ISO files in ISO libraries and those imported into other storage. The latter are
 * recognized by the suffix ".iso".
 */
export const isos = () => media().filter(isIso);

/** Return the unattached disks, excluding ISOs. They can be attached, or copied to create a VM. */
export const images = () => media().filter((vdi) => vdi.VBDs.length === 0 && !isIso(vdi));
