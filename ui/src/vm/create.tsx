// The New VM dialog.

import { useSignal, type Signal } from "@preact/signals";
import { useEffect, useLayoutEffect, useRef } from "preact/hooks";
import { errorMessage } from "../api/errors";
import { watchDetails, records } from "../api/live";
import { isFullyLoaded, type Ref, type Sr, type Vdi, type Vm } from "../api/records";
import { isScoped, permissionError } from "../api/role";
import { CANCELLED, runAndReport, guardUnload, showNotice } from "../api/tasks";
import { ApiError, call } from "../api/xenapi";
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
import { Notice } from "../severity";
import { shareHost, srOptions, useNewDiskSrs } from "../storage/sr-options";
import { createVm, downloadImage, templateDiskSize, getsNewDisk } from "./changes";
import { CloudInitFields, cloudInitOf } from "./cloud-init";
import { spelled } from "../spellings";

const GIB = 2 ** 30;
const COUNT_MAX = 100;
/** The sizes that the pool gives a catalog image. */
const IMAGE_MEMORY_GIB = 2;
const IMAGE_DISK_GIB = 10;
/** Precedes the name of a catalog image in the value of the template selector. */
const IMAGE_PREFIX = "image:";

/** An entry of VM.get_images. `template` is "" until the image has been downloaded. */
type CatalogImage = {
  name: string;
  description: string;
  user: string;
  template: Ref;
};

export function CreateVm() {
  const dialog = useDialog(() => (isCreating.value = false));
  const selected = useSignal("");
  const source = useSignal("");
  const drivers = useSignal("");
  const task = useSignal("");
  const activity = useSignal("");
  const name = useSignal("");
  const count = useSignal(1);
  // The names of the VMs that this dialog has created. Another attempt after a failure skips them.
  const created = useSignal<string[]>([]);
  const catalog = useSignal<CatalogImage[]>([]);
  const catalogError = useSignal("");
  const { runAction, isBusy, errorAlert } = useFormAction();
  const image = catalog.value.find((each) => IMAGE_PREFIX + each.name === selected.value);
  const ownTemplates = templates.value.filter(
    (vm) => !catalog.value.some((each) => each.template === vm.ref),
  );
  // The default template, because most users install from an ISO.
  const defaultTemplate =
    ownTemplates.find((vm) => vm.name_label === "Other install media") ?? ownTemplates[0];
  const template = image
    ? records.vm.value.get(image.template)
    : (records.vm.value.get(selected.value) ?? defaultTemplate);
  const isDiskImage = !image && images().some((vdi) => vdi.ref === source.value);
  const isCloned = !getsNewDisk(template);
  const memoryGib = round(template ? memoryOf(template) / GIB : image ? IMAGE_MEMORY_GIB : 1);
  const defaultGib =
    round((isCloned ? firstDiskSize(template) : templateDiskSize(template)) / GIB) ||
    (image ? IMAGE_DISK_GIB : 0);
  const sourceBytes = isDiskImage ? (records.vdi.value.get(source.value)?.virtual_size ?? 0) : 0;
  const diskGib = isCloned ? defaultGib : Math.max(defaultGib, Math.ceil(sourceBytes / GIB));

  // Closing the dialog cancels the current task. The pool then removes the incomplete VM.
  const isCancelled = useRef(false);
  const cancelTask = (ref: Ref) => void call("task.cancel", ref).catch(() => undefined); // it may have ended
  useLayoutEffect(
    () => () => {
      isCancelled.current = true;
      if (task.peek()) cancelTask(task.peek());
    },
    [],
  );
  useEffect(watchDetails, []);
  useEffect(() => {
    (call("VM.get_images") as Promise<CatalogImage[]>).then(
      (entries) => (catalog.value = entries),
      (error) => (catalogError.value = errorMessage(error)),
    );
  }, []);

  async function submit(form: FormValues) {
    await guardUnload(create(form)).finally(() => {
      task.value = "";
      // The navigation to the last new VM closes the dialog too.
      const isPartial = created.value.length > 0 && created.value.length < count.value;
      if (isCancelled.current && isPartial)
        showNotice("New VM", `Cancelled after creating ${created.value.join(", ")}.`);
    });
    isCreating.value = false;
  }

  async function create(form: FormValues) {
    const onTask = (ref: Ref) => {
      task.value = ref;
      if (isCancelled.current) cancelTask(ref);
    };
    const stopIfCancelled = () => {
      if (isCancelled.current) throw new ApiError(CANCELLED, []);
    };
    const sr = form.text("sr");
    const iso = image || isDiskImage ? "" : source.value;
    // The dialog shows rounded sizes, and a role that may create VMs may not be allowed to change their memory.
    const changed = (field: string, shown: number) =>
      Number(form.text(field)) === shown ? 0 : Number(form.text(field));
    activity.value = "Downloading…";
    const ref = image
      ? await downloadImage(image.name, sr, form.has("refresh"), onTask)
      : (template?.ref ?? "");
    activity.value = "Creating…";
    const desired = {
      description: form.text("description"),
      template: ref,
      memoryGib: changed("memory", ref ? memoryGib : 0),
      cpus: Number(form.text("cpus")),
      diskGib: changed("disk", isCloned ? diskGib : 0),
      sr,
      isFullCopy: isCloned && !(image && sr && (await isStoredIn(ref, sr))),
      mustStart: isCloned && diskGib > 0 && form.has("start"),
      iso,
      drivers: form.text("drivers"),
      image: isDiskImage ? source.value : "",
      cloudInit: cloudInitOf(form, !!image),
      network: form.text("network"),
    };
    const names = numberedNames(form.text("name"), Number(form.text("count")));
    if (names.length > 1 && desired.cloudInit.address)
      throw new ApiError("INVALID_VALUE", [
        "cloud_init.address",
        "several VMs cannot share a static address",
      ]);
    let vm = "";
    for (const each of names.filter((each) => !created.value.includes(each))) {
      stopIfCancelled();
      vm = await createVm({ ...desired, name: each }, onTask);
      created.value = [...created.value, each];
      stopIfCancelled();
      const start =
        form.has("start") && runAndReport(`Start ${each}`, "VM.start", vm, false, false);
      // The place of the next VM depends on the memory that this one takes.
      if (names.length > 1) await start;
    }
    const uuid = vm && (await call("VM.get_uuid", vm));
    stopIfCancelled();
    if (uuid) navigate({ vm: uuid, tab: iso ? "console" : "" });
  }

  return (
    <dialog ref={dialog} aria-labelledby="create-title" onClose={() => (isCreating.value = false)}>
      <Form kind="new-vm" onValues={(values) => runAction(submit(values))}>
        <h2 id="create-title">New VM</h2>
        <Field
          label="Name"
          name="name"
          {...spelled("name")}
          required
          autofocus
          maxLength={255}
          onInput={(event) => (name.value = event.currentTarget.value)}
        />
        {!isBusy && <DuplicateWarning name={name} count={count} created={created.value} />}
        {!isBusy && created.value.length > 0 && (
          <Notice role="status" tone="warning">
            Created so far: {created.value.join(", ")}. Create continues with the remaining VMs.
          </Notice>
        )}
        <label>
          Template
          <select
            aria-describedby="template-description"
            value={image ? selected.value : template?.ref}
            onChange={(event) => (selected.value = event.currentTarget.value)}
          >
            {catalog.value.length > 0 && (
              <optgroup label="Cloud images">
                <Options
                  of={catalog.value.map((each) => [
                    IMAGE_PREFIX + each.name,
                    each.description || each.name,
                  ])}
                />
              </optgroup>
            )}
            <optgroup label="Templates">
              <Options of={optionsOf(ownTemplates)} />
            </optgroup>
          </select>
        </label>
        <p id="template-description" class="detail">
          {image
            ? `The cloud image ${image.name}. The pool ${image.template ? "has downloaded it" : "downloads it first"}.`
            : template?.name_description}
          {catalogError.value && ` No cloud images are available. ${catalogError.value}`}
        </p>
        {image?.template && !isScoped.value && (
          <Checkbox name="refresh">Check for a newer image first</Checkbox>
        )}
        {!image && <Source selected={source} drivers={drivers} />}
        {(image || isDiskImage) && <CloudInitFields user={image?.user ?? ""} />}
        {!image && !isDiskImage && isCloned && diskGib > 0 && (
          <details>
            <summary>Cloud-init</summary>
            <CloudInitFields user={template?.other_config["login-user"] ?? ""} />
          </details>
        )}
        <div class="fields">
          <NumberField
            label="Memory (GiB)"
            name="memory"
            value={memoryGib}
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
          {diskGib > 0 && (
            <NumberField
              label="Disk (GiB)"
              name="disk"
              value={diskGib}
              min={isCloned ? diskGib : 0.1}
            />
          )}
        </div>
        <StorageSelect
          source={image ? "" : source.value}
          cds={
            image || isDiskImage || !source.value
              ? []
              : [source.value, drivers.value].filter(Boolean)
          }
          inherited={image ? "Automatic" : isCloned ? "Same as the template" : ""}
        />
        <NetworkSelect template={template} isImage={!!image} />
        <div class="fields">
          <Field label="Description" name="description" isWide />
          <Field
            label="Number of VMs"
            name="count"
            type="number"
            defaultValue="1"
            min={1}
            max={COUNT_MAX}
            required
            onInput={(event) => (count.value = Number(event.currentTarget.value))}
          />
        </div>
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
            {isBusy ? activity.value : "Create"}
          </button>
        </div>
      </Form>
    </dialog>
  );
}

/** Round a size as NumberField does. */
const round = (gib: number) => Number(gib.toFixed(2));

const numberedNames = (name: string, count: number): string[] =>
  count > 1
    ? Array.from({ length: Math.min(count, COUNT_MAX) }, (_, index) => `${name}-${index + 1}`)
    : [name];

/** Return the size of the template's disk with the lowest device number, in bytes, or 0 if it has no disk. */
function firstDiskSize(template: Vm | undefined): number {
  const [first] = (template?.VBDs ?? [])
    .flatMap((ref) => records.vbd.value.get(ref) ?? [])
    .filter((vbd) => vbd.type === "Disk")
    .sort((a, b) => Number(a.userdevice) - Number(b.userdevice));
  return Number(records.vdi.value.get(first?.VDI ?? "")?.virtual_size ?? 0);
}

/** Return whether the disk of a catalog image is in an SR. The records of a new image may not have arrived yet. */
async function isStoredIn(template: Ref, sr: Ref): Promise<boolean> {
  const [vbd] = await call("VM.get_VBDs", template);
  return (await call("VDI.get_SR", await call("VBD.get_VDI", vbd!))) === sr;
}

/** A warning if a new VM would get the name of an existing one. */
function DuplicateWarning({
  name,
  count,
  created,
}: {
  name: Signal<string>;
  count: Signal<number>;
  created: string[];
}) {
  const names = new Set(
    numberedNames(name.value, count.value).filter((each) => !created.includes(each)),
  );
  const other =
    name.value &&
    [...records.vm.value.values()].find((vm) => !vm.is_a_snapshot && names.has(vm.name_label));
  return other ? (
    <Notice role="status" tone="warning">
      Another VM is already named {other.name_label}.
    </Notice>
  ) : null;
}

/** The progress of the installation. The dialog covers the list of running tasks. */
function Progress({ task }: { task: Ref }) {
  return (
    <progress aria-label="Progress" value={records.task.value.get(task)?.progress || undefined} />
  );
}

/**
 * The selector for the installation source: an ISO in the CD drive, or a copy of a disk such as a
 * cloud image. It includes a button that rescans the ISO libraries, and a selector for a second CD.
 */
function Source({ selected, drivers }: Record<"selected" | "drivers", Signal<string>>) {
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
          <select
            name="source"
            value={selected.value}
            onChange={(event) => {
              [selected.value, drivers.value] = [event.currentTarget.value, ""];
            }}
          >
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
          key={selected.value}
          onPick={(picked) => (drivers.value = picked)}
          options={[["", "None"], ...optionsOf(otherIsos)]}
        />
      )}
    </>
  );
}

/**
 * The network selector. A VM keeps the interfaces of its template. Only a built-in template or a catalog
 * image preselects a network, because another template may contain a guest that must not reach it.
 */
function NetworkSelect({ template, isImage }: { template: Vm | undefined; isImage: boolean }) {
  const networks = optionsOf(records.network.value.values());
  const hasInterfaces = !!template?.VIFs.length;
  const isBare = isImage || (!!template && isFullyLoaded(template) && template.is_default_template);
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
 * The storage selector. It offers the SRs that the pool accepts with the CDs. An image's own SR comes first, because
 * copying within an SR is fast. For a template with disks, `inherited` is the text of the default, which leaves the
 * choice to the pool.
 */
function StorageSelect({ source, cds, inherited }: { source: Ref; cds: Ref[]; inherited: string }) {
  const sourceSr = records.vdi.value.get(source)?.SR;
  const isImageSr = (sr: Sr) =>
    Number(sr.ref === sourceSr && images().some((vdi) => vdi.ref === source));
  const candidates = useNewDiskSrs(cds).sort((a, b) => isImageSr(b) - isImageSr(a));
  return (
    <Select
      label="Storage"
      name="sr"
      key={[inherited, ...candidates.map((sr) => sr.ref)].join()}
      options={inherited ? [["", inherited], ...srOptions(candidates)] : srOptions(candidates)}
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
