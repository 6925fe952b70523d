// File-level restore: browse the directories in a VM's backup and download files without restoring the VM.

import { Form } from "../form";
import { useSignal } from "@preact/signals";
import { useEffect } from "preact/hooks";
import { errorMessageForCode } from "../api/errors";
import type { VmBackup } from "../api/records";
import { download, handlerUrl } from "../api/transfers";
import { useDialog } from "../dialog";
import { formatMoment } from "../time";
import { formatBytes } from "../model/view";

type Entry = {
  name: string;
  kind: "volume" | "directory" | "file" | "link" | "other" | "truncated";
  size: number;
  /** A Unix timestamp in seconds, or 0 if unknown. */
  modified: number;
  /** A remark to display with the entry, or "". */
  about: string;
};

interface Props {
  backup: VmBackup;
  /** The name of the restore point, which is its creation time. */
  made: string;
  title: string;
  onClose: () => void;
}

export function BackupFiles({ backup, made, title, onClose }: Props) {
  const dialog = useDialog(onClose);
  const path = useSignal<string[]>([]);
  const entries = useSignal<Entry[] | null>(null);
  const problem = useSignal("");
  const filter = useSignal("");
  const request = useSignal(0);

  const queryFor = (parts: string[], isDownload: boolean) => ({
    backup: backup.ref,
    restore_point: made,
    path: parts.join("/"),
    download: String(isDownload),
  });

  /**
   * Navigate to the directory `parts` and load its entries, or display the error. With `text`, the
   * server lists only the entries whose names contain it. The response is ignored if a newer
   * request has been made.
   */
  async function open(parts: string[], text = "") {
    const number = ++request.value;
    filter.value = text;
    path.value = parts;
    entries.value = null;
    problem.value = "";
    const response = await fetch(
      await handlerUrl("backup_files", queryFor(text ? [...parts, `*${text}*`] : parts, false)),
    ).catch(() => null);
    const listing = response?.ok ? await response.json() : null;
    if (request.peek() !== number) return; // a newer request has replaced this one
    if (listing) {
      entries.value = listing;
      return;
    }
    const [code = "", ...rest] = ((await response?.text()) ?? "").trim().split(" ");
    problem.value = response
      ? errorMessageForCode(code, [rest.join(" ")])
      : "The pool is not responding.";
  }

  useEffect(() => void open([]), []);
  const truncation = entries.value?.find((entry) => entry.kind === "truncated");

  return (
    <dialog ref={dialog} class="wide files" aria-labelledby="files-title" onClose={onClose}>
      <h2 id="files-title">{title}</h2>
      <nav class="path" aria-label="Directory">
        {["File systems", ...path.value].map((name, depth) => (
          <button
            key={depth}
            type="button"
            aria-current={depth === path.value.length ? "true" : undefined}
            onClick={() => void open(path.value.slice(0, depth))}
          >
            {name}
          </button>
        ))}
      </nav>
      {truncation && (
        <p role="status" class="problem">
          {truncation.about} Filter by name to find the others. An archive of the directory contains
          all of them.
        </p>
      )}
      {(truncation || filter.value) && (
        <Form
          kind="file-filter"
          onValues={(values) => open(path.value, values.text("filter").replaceAll("/", ""))}
        >
          <input
            type="search"
            name="filter"
            aria-label="Filter by name"
            placeholder="Filter by name"
            defaultValue={filter.value}
          />{" "}
          <button type="submit">Filter</button>
        </Form>
      )}
      {problem.value && (
        <p role="alert" class="problem">
          {problem}
        </p>
      )}
      {!entries.value && !problem.value && (
        <p role="status" class="detail">
          Loading… The first request starts a helper VM, which takes a few seconds.
        </p>
      )}
      {entries.value?.length === 0 && <p class="detail">This directory is empty.</p>}
      <ul class="devices">
        {entries.value
          ?.filter((entry) => entry !== truncation)
          .map((entry) => (
            <Row
              key={entry.name}
              entry={entry}
              open={() => void open([...path.value, entry.name])}
              download={() =>
                void download("backup_files", queryFor([...path.value, entry.name], true))
              }
            />
          ))}
      </ul>
      <div class="buttons">
        <button type="button" onClick={onClose}>
          Close
        </button>
      </div>
    </dialog>
  );
}

function Row({
  entry: { name, kind, size, modified, about },
  open,
  download,
}: {
  entry: Entry;
  open: () => void;
  download: () => void;
}) {
  const isDirectory = kind === "directory" || kind === "volume";
  const properties = [
    about,
    kind !== "directory" && formatBytes(size),
    modified > 0 && formatMoment(new Date(1_000 * modified)),
  ];
  return (
    <li>
      <div>
        {isDirectory ? (
          <button type="button" class="folder" onClick={open}>
            {name}/
          </button>
        ) : (
          name
        )}{" "}
        <span class="detail">{properties.filter(Boolean).join(", ")}</span>
      </div>
      {(kind === "file" || kind === "directory") && (
        <button
          type="button"
          aria-label={`Download ${name}`}
          title={isDirectory ? "Download as a tar archive" : ""}
          onClick={download}
        >
          Download
        </button>
      )}
    </li>
  );
}
