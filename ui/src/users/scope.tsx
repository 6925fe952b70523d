// The scope of a role: VMs with a tag, in a folder or in a group, or the whole pool.

import { useSignal } from "@preact/signals";
import { records } from "../api/live";
import { Checkbox, Select, type Option } from "../form";
import { matchesTag } from "../model/tags";
import { formatNames } from "../model/view";
import { Notice } from "../severity";
import { lookUp } from "../untrusted";

/** The roles that can be scoped. */
export const SCOPED_ROLES = ["read-only", "vm-operator", "vm-admin", "vm-power-admin"];

const KINDS = { tag: "with the tag", folder: "in the folder", group: "in the group" };
type Kind = keyof typeof KINDS;

const groups = () => [...records.vm_group.value.values()];

/** Return the tags that VMs have, sorted. */
const usedTags = () =>
  [
    ...new Set(
      [...records.vm.value.values()].flatMap((vm) => (vm.is_a_snapshot ? [] : (vm.tags ?? []))),
    ),
  ].sort();

function describeSelector(selector: string): string {
  const kind = selector.slice(0, selector.indexOf(":"));
  const name = selector.slice(kind.length + 1);
  const label =
    kind === "group"
      ? (groups().find(({ uuid }) => uuid === name)?.name_label ?? "(deleted)")
      : name;
  return `${lookUp(KINDS, kind)} ${label}`;
}

export const describeScope = (scope: string[]): string =>
  scope.length > 0 ? `only VMs ${scope.map(describeSelector).join(" or ")}` : "";

/** Return the selectors (such as "tag:web") from a form that contains `ScopeFields`. Empty means the entire pool. */
export function readScope(values: FormData): string[] {
  const names = values.getAll("scope-name");
  const kinds = values.getAll("scope-kind").filter((kind) => kind);
  return [
    ...values.getAll("scope-kept").map(String),
    ...kinds.map((kind, row) => `${kind}:${String(names[row]).trim()}`),
  ];
}

/** Form fields for a scope: a checkbox for each existing selector, and fields to add one. */
export function ScopeFields({ scope }: { scope: string[] }) {
  const kind = useSignal<Kind | "">("");
  const name = useSignal("");
  const tags = usedTags();
  const keptTags = scope
    .filter((selector) => selector.startsWith("tag:"))
    .map((selector) => selector.slice("tag:".length));
  const scopeTags = [...new Set([...keptTags, kind.value === "tag" ? name.value.trim() : ""])];
  const unusedTags = scopeTags.filter((tag) => tag && !tags.includes(tag));
  const nestedTags = tags.filter(
    (tag) => !scopeTags.includes(tag) && scopeTags.some((each) => matchesTag([tag], each)),
  );
  return (
    <>
      {scope.map((selector) => (
        <Checkbox key={selector} isWide name="scope-kept" value={selector} defaultChecked>
          VMs {describeSelector(selector)}
        </Checkbox>
      ))}
      <Select
        label={scope.length > 0 ? "Add to scope" : "Scope"}
        name="scope-kind"
        value={kind}
        options={[
          ["", scope.length > 0 ? "nothing" : "entire pool"],
          ...Object.entries(KINDS).map(([value, text]): Option => [value, `VMs ${text}…`]),
        ]}
        onPick={(value) => {
          kind.value = value as Kind;
          name.value = "";
        }}
      />
      {kind.value === "group" && (
        <Select
          label="VM group"
          name="scope-name"
          required
          options={groups().map(({ uuid, name_label }) => [uuid, name_label])}
        />
      )}
      {(kind.value === "tag" || kind.value === "folder") && (
        <label>
          {kind.value === "tag" ? "Tag" : "Folder"}
          <input
            name="scope-name"
            value={name}
            onInput={(event) => (name.value = event.currentTarget.value)}
            required
            autocomplete="off"
            list={kind.value === "tag" ? "scope-tags" : undefined}
          />
          <datalist id="scope-tags">
            {tags.map((tag) => (
              <option key={tag} value={tag} />
            ))}
          </datalist>
        </label>
      )}
      {nestedTags.length > 0 && (
        <Notice role="status" tone="warning">
          The scope does not include nested tags:{" "}
          {formatNames(nestedTags.map((tag) => ({ name_label: tag })))}. To include their VMs, add
          each of these tags.
        </Notice>
      )}
      {unusedTags.map((tag) => (
        <Notice key={tag} role="status" tone="warning">
          No VM has the tag “{tag}”. Check the spelling, or add the tag to a VM.
        </Notice>
      ))}
    </>
  );
}
