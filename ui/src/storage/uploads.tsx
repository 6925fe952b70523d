// Files that people bring: dropped on the page, chosen, or named by their address. The pool finds out what each of them is.

import { signal, useSignal } from "@preact/signals";
import { records } from "../api/live";
import type { Ref } from "../api/records";
import { report, unbroken } from "../api/tasks";
import { send } from "../api/transfers";
import { Field, Form, Select, type Values } from "../form";
import { go, isCreating, pool } from "../pool/view";
import { diskSrs, isIsoLibrary, srOptions, srs } from "./choice";

/** What is sent from this page, and would break off with it. */
const sending = signal<readonly string[]>([]);
/** What has become a disk, from which VMs can be made. */
const arrived = signal<readonly string[]>([]);

/** Import files, one after the other, and open each VM that one has become. */
async function importAll(sources: (File | string)[], sr: Ref): Promise<void> {
  const named = sources.map((source) => [source, source instanceof File ? source.name : fileAt(source)] as const);
  sending.value = [...sending.value, ...named.map(([, name]) => name)];
  arrived.value = [];
  for (const [source, name] of named) {
    const query = { name, sr_id: sr, ...(source instanceof File ? {} : { url: source }) };
    try {
      const made = await unbroken(send(`Import ${name}`, "import_file", query, source instanceof File ? source : ""));
      const vm = records.vm.peek().get(made);
      if (vm) go({ vm: vm.uuid });
      else arrived.value = [...arrived.value, name];
    } catch (error) {
      report(`Import ${name}`, error);
    }
    sending.value = sending.value.filter((_, place) => place !== sending.value.indexOf(name));
  }
}

const fileAt = (address: string) => new URL(address).pathname.split("/").pop() || address;

export function Import() {
  const isOver = useSignal(false);

  function submit(values: Values, form: HTMLFormElement) {
    const files = (values.getAll("files") as File[]).filter((file) => file.name !== "");
    const address = values.text("address");
    void importAll([...files, ...(address ? [address] : [])], values.text("sr"));
    form.querySelectorAll("input").forEach((field) => (field.value = "")); // the next ones may go to the same storage
  }

  function drop(event: DragEvent) {
    event.preventDefault();
    isOver.value = false;
    // The storage may not be known yet: then the pool takes its default.
    const sr = new FormData(event.currentTarget as HTMLFormElement).get("sr") ?? "";
    void importAll([...(event.dataTransfer?.files ?? [])], String(sr));
  }

  return (
    <Form
      class={isOver.value ? "card fields new host target" : "card fields new host"}
      aria-label="Import files"
      onSend={submit}
      onDragOver={(event) => (event.preventDefault(), (isOver.value = true))}
      onDragLeave={() => (isOver.value = false)}
      onDrop={drop}
    >
      <Field isWide label="Drop ISOs, disk images, OVAs or XVAs here" type="file" name="files" multiple />
      <Field isWide label="Or an address from which the pool gets one" type="url" name="address" pattern="https?://.+" title="It begins with https:// or http://" placeholder="https://" />
      <Select label="Into" name="sr" key={pool.value?.default_SR} options={srOptions([...diskSrs(), ...srs().filter(isIsoLibrary)])} />
      <button>Import</button>
      {sending.value.length > 0 && <p role="status" class="summary">Importing {sending.value.join(", ")}. Keep this page open.</p>}
      {arrived.value.length > 0 && (
        <p role="status" class="summary">
          Imported: {arrived.value.join(", ")}. <a href={location.hash} onClick={(event) => (event.preventDefault(), (isCreating.value = true))}>Make a VM from it</a>
        </p>
      )}
    </Form>
  );
}
