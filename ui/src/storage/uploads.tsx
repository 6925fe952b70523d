// Imports files by drag and drop, file picker or URL. The pool detects each file's format.

import { signal, useSignal } from "@preact/signals";
import { VM_IMPORTED } from "../alerts/catalog";
import { records } from "../api/live";
import type { Ref } from "../api/records";
import { reportError, guardUnload, showNotice } from "../api/tasks";
import { upload } from "../api/transfers";
import { call } from "../api/xenapi";
import { Checkbox, Field, Form, Select, FormValues } from "../form";
import { navigate, isCreating } from "../model/view";
import { isIsoLibrary, srOptions, srs, useNewDiskSrs } from "./sr-options";
import type { FormControls } from "../form-dialog";
import { FileField } from "../pickers";
import { Notice } from "../severity";

/** The names of the running imports. Closing the browser tab would interrupt them. */
const importing = signal<readonly string[]>([]);
/** The names of the files that were imported as disks, from which VMs can be created. */
const imported = signal<readonly string[]>([]);

/**
 * Import files and URLs into `sr` sequentially, and open the panel of each imported VM. The names
 * of the other imports replace the list in `imported`. Errors are shown in banners, and the
 * remaining imports continue.
 */
async function importAll(sources: (File | string)[], values: FormValues): Promise<void> {
  // If the SRs have not been loaded yet, the pool uses its default SR.
  const [sr, keepsMacs] = [values.text("sr"), values.has("keep_macs")];
  const properties = values
    .text("properties")
    .split(/\r?\n/)
    .filter((line) => line.trim())
    .map((line) => {
      const [key = "", ...value] = line.split("=");
      return [key.trim(), value.join("=")];
    });
  const headers: Record<string, string> =
    properties.length > 0 ? { "X-OVF-Properties": String(new URLSearchParams(properties)) } : {};
  const entries = sources.map(
    (source) => [source, source instanceof File ? source.name : fileNameOf(source)] as const,
  );
  importing.value = [...importing.value, ...entries.map(([, name]) => name)];
  imported.value = [];
  for (const [source, name] of entries) {
    const query = {
      name,
      sr_id: sr,
      ...(keepsMacs ? { keep_macs: "true" } : {}),
      ...(source instanceof File ? {} : { url: source }),
    };
    try {
      const earlierNotes = await fetchImportNotes();
      const createdRef = await guardUnload(
        upload(
          `Import ${name}`,
          "import_file",
          query,
          source instanceof File ? source : "",
          headers,
        ),
      );
      const vm = records.vm.peek().get(createdRef);
      if (vm) navigate({ vm: vm.uuid });
      else imported.value = [...imported.value, name];
      const notes = [...(await fetchImportNotes())].filter(([ref]) => !earlierNotes.has(ref));
      for (const [, { body }] of notes) showNotice(`Import ${name}`, body);
    } catch (error) {
      reportError(`Import ${name}`, error);
    }
    importing.value = importing.value.filter((_, index) => index !== importing.value.indexOf(name));
  }
}

/** Return the pool's notes on imported VMs by reference, such as the networks that it has created. */
async function fetchImportNotes(): Promise<Map<Ref, { body: string }>> {
  const query = `field "name" = "${VM_IMPORTED}"`;
  const notes = await call("message.get_all_records_where", query);
  return new Map(Object.entries(notes));
}

const fileNameOf = (url: string) =>
  (URL.canParse(url) && new URL(url).pathname.split("/").pop()) || url;

export function ImportForm({ close, cancel }: FormControls) {
  const isDragOver = useSignal(false);
  const storage = useNewDiskSrs();

  async function submit(values: FormValues) {
    const files = (values.getAll("files") as File[]).filter((file) => file.name !== "");
    const url = values.text("address");
    void importAll([...files, ...(url ? [url] : [])], values);
    close();
  }

  function drop(event: DragEvent) {
    event.preventDefault();
    isDragOver.value = false;
    const values = new FormValues(event.currentTarget as HTMLFormElement);
    void importAll([...(event.dataTransfer?.files ?? [])], values);
    close();
  }

  return (
    <Form
      kind="import"
      aria-label="Import files"
      onValues={submit}
      onDragOver={(event) => {
        event.preventDefault();
        isDragOver.value = true;
      }}
      onDragLeave={() => (isDragOver.value = false)}
      onDrop={drop}
    >
      <div class={isDragOver.value ? "drop-zone target" : "drop-zone"}>
        <FileField label="ISO files, disk images, OVAs or XVAs" name="files" />
      </div>
      <Field
        isWide
        label="Or import from URL"
        type="url"
        name="address"
        pattern="https?://.+"
        title="The URL must start with https:// or http://"
        placeholder="https://"
      />
      <Select
        label="Destination"
        name="sr"
        key={storage[0]?.ref}
        options={srOptions([...storage, ...srs().filter(isIsoLibrary)])}
      />
      <Checkbox isWide name="keep_macs">
        Keep the MAC addresses in an OVA
      </Checkbox>
      <label class="wide">
        OVF properties of an appliance (one per line)
        <textarea
          name="properties"
          rows={2}
          placeholder="KEY=VALUE"
          autocomplete="off"
          spellcheck={false}
        />
      </label>
      <div class="buttons">
        {cancel}
        <button type="submit" class="primary">
          Import
        </button>
      </div>
    </Form>
  );
}

/** The running imports, and the disks that the last import created. */
export function ImportStatus() {
  return (
    <>
      {importing.value.length > 0 && (
        <Notice role="status" tone="info">
          Importing {importing.value.join(", ")}. Keep this browser tab open.
        </Notice>
      )}
      {imported.value.length > 0 && (
        <Notice role="status" tone="good">
          Imported: {imported.value.join(", ")}.{" "}
          <a
            href={location.hash}
            onClick={(event) => {
              event.preventDefault();
              isCreating.value = true;
            }}
          >
            Create VM
          </a>
        </Notice>
      )}
    </>
  );
}
