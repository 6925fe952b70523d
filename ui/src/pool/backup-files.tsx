// The files in a VM's backup: folders to look into, and what somebody takes of them. The VM itself is not restored.

import { useSignal } from "@preact/signals";
import { useEffect } from "preact/hooks";
import { explainCode } from "../api/errors";
import type { VmBackup } from "../api/records";
import { currentSession, server } from "../api/xenapi";
import { useDialog } from "../ask";
import { formatMoment } from "../time";
import { formatBytes } from "./view";

interface Entry {
  name: string;
  kind: "volume" | "folder" | "file" | "link" | "other" | "truncated";
  size: number;
  /** In seconds since 1970; 0 if that is unknown. */
  modified: number;
  about: string;
}

interface Properties {
  backup: VmBackup;
  made: string;
  title: string;
  leave: () => void;
}

export function BackupFiles({ backup, made, title, leave }: Properties) {
  const dialog = useDialog(leave);
  const path = useSignal<string[]>([]);
  const entries = useSignal<Entry[] | null>(null);
  const problem = useSignal("");
  const filter = useSignal("");
  const request = useSignal(0);

  const addressOf = async (parts: string[], takes: boolean) => {
    const asked = { backup: backup.ref, made, path: parts.join("/"), takes: String(takes), session_id: await currentSession() };
    return `${server.peek()}/backup_files?${new URLSearchParams(asked)}`;
  };

  /** Lists a directory; with `text`, only the entries whose names contain it. The server applies the filter. */
  async function open(parts: string[], text = "") {
    const number = ++request.value;
    filter.value = text;
    path.value = parts;
    entries.value = null;
    problem.value = "";
    const answer = await fetch(await addressOf(text ? [...parts, `*${text}*`] : parts, false)).catch(() => null);
    const listed = answer?.ok ? await answer.json() : null;
    if (request.peek() !== number) return; // a newer request has replaced this one
    if (listed) return void (entries.value = listed);
    const [code = "", ...rest] = (await answer?.text() ?? "").trim().split(" ");
    problem.value = answer ? explainCode(code, [rest.join(" ")]) : "The pool does not answer.";
  }

  /** The browser keeps what comes, however large it is. */
  async function take(parts: string[]) {
    const link = document.createElement("a");
    link.href = await addressOf(parts, true);
    link.download = "";
    link.click();
  }

  useEffect(() => void open([]), []);
  const truncation = entries.value?.find((entry) => entry.kind === "truncated");

  return (
    <dialog ref={dialog} class="files" aria-labelledby="files-title" onClose={leave}>
      <h2 id="files-title">{title}</h2>
      <nav class="path" aria-label="Folder">
        {["File systems", ...path.value].map((name, depth) => (
          <button key={depth} type="button" aria-current={depth === path.value.length ? "true" : undefined} onClick={() => void open(path.value.slice(0, depth))}>{name}</button>
        ))}
      </nav>
      {truncation && <p role="status" class="problem">{truncation.about} Filter by name to find the others. An archive of the directory contains all of them.</p>}
      {(truncation || filter.value) && (
        <form onSubmit={(event) => {
          event.preventDefault();
          void open(path.value, String(new FormData(event.currentTarget).get("filter")).replaceAll("/", ""));
        }}>
          <input type="search" name="filter" aria-label="Filter by name" placeholder="Filter by name" defaultValue={filter.value} />{" "}
          <button type="submit">Filter</button>
        </form>
      )}
      {problem.value && <p role="alert" class="problem">{problem}</p>}
      {!entries.value && !problem.value && <p role="status" class="detail">Reading… The first request starts a helper VM, which takes some seconds.</p>}
      {entries.value?.length === 0 && <p class="detail">Nothing is in here.</p>}
      <ul class="devices">
        {entries.value?.filter((entry) => entry !== truncation).map((entry) => <Row key={entry.name} entry={entry} open={() => void open([...path.value, entry.name])} take={() => void take([...path.value, entry.name])} />)}
      </ul>
      <div class="buttons">
        <button type="button" onClick={leave}>Close</button>
      </div>
    </dialog>
  );
}

function Row({ entry: { name, kind, size, modified, about }, open, take }: { entry: Entry; open: () => void; take: () => void }) {
  const isFolder = kind === "folder" || kind === "volume";
  const facts = [about, kind !== "folder" && formatBytes(size), modified > 0 && formatMoment(new Date(1_000 * modified))];
  return (
    <li>
      <div>
        {isFolder ? <button type="button" class="folder" onClick={open}>{name}/</button> : name}{" "}
        <span class="detail">{facts.filter(Boolean).join(", ")}</span>
      </div>
      {(kind === "file" || kind === "folder") && (
        <button type="button" aria-label={`Take ${name}`} title={isFolder ? "As a tar archive" : ""} onClick={take}>Take</button>
      )}
    </li>
  );
}
