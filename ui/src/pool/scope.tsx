// For which VMs a user's role counts: those with a tag, in a folder or in a group; or the whole pool.

import { useSignal } from "@preact/signals";
import { records } from "../api/live";

/** The roles that can count for some VMs only. */
export const SCOPED_ROLES = ["read-only", "vm-operator", "vm-admin", "vm-power-admin"];

const KINDS = { tag: "with the tag", folder: "in the folder", group: "in the group" };
type Kind = keyof typeof KINDS;

const groups = () => [...records.vm_group.value.values()];

function worded(selector: string): string {
  const kind = selector.slice(0, selector.indexOf(":")) as Kind;
  const name = selector.slice(kind.length + 1);
  return `${KINDS[kind]} ${kind === "group" ? (groups().find(({ uuid }) => uuid === name)?.name_label ?? "that is gone") : name}`;
}

export const scopeText = (scope: string[]): string => (scope.length > 0 ? `only VMs ${scope.map(worded).join(" or ")}` : "");

/** Return the scope that a form with `ScopeFields` has. */
export function scopeIn(values: FormData): string[] {
  const names = values.getAll("scope-name");
  const chosen = values.getAll("scope-kind").filter((kind) => kind);
  return [...values.getAll("scope-kept").map(String), ...chosen.map((kind, row) => `${kind}:${String(names[row]).trim()}`)];
}

/** What a subject has, each of which can be taken away, and one more. */
export function ScopeFields({ scope }: { scope: string[] }) {
  const kind = useSignal<Kind | "">("");
  const tags = [...new Set([...records.vm.value.values()].flatMap((vm) => vm.tags ?? []))].sort();
  return (
    <>
      {scope.map((selector) => (
        <label key={selector} class="choice wide">
          <input type="checkbox" name="scope-kept" value={selector} defaultChecked />
          VMs {worded(selector)}
        </label>
      ))}
      <label>
        {scope.length > 0 ? "Also for" : "Counts for"}
        <select name="scope-kind" value={kind} onChange={(event) => (kind.value = event.currentTarget.value as Kind)}>
          <option value="">{scope.length > 0 ? "no others" : "the whole pool"}</option>
          {Object.entries(KINDS).map(([value, text]) => <option key={value} value={value}>VMs {text}…</option>)}
        </select>
      </label>
      {kind.value === "group" && (
        <label>
          VM group
          <select name="scope-name" required>{groups().map(({ uuid, name_label }) => <option key={uuid} value={uuid}>{name_label}</option>)}</select>
        </label>
      )}
      {(kind.value === "tag" || kind.value === "folder") && (
        <label>
          {kind.value === "tag" ? "Tag" : "Folder"}
          <input name="scope-name" required autocomplete="off" list={kind.value === "tag" ? "scope-tags" : undefined} />
          <datalist id="scope-tags">{tags.map((tag) => <option key={tag} value={tag} />)}</datalist>
        </label>
      )}
    </>
  );
}
