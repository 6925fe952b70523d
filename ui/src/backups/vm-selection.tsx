// The fields of a backup schedule that select its VMs, with a list of the VMs that the selection covers.

import { useSignal } from "@preact/signals";
import { records } from "../api/live";
import { DocsLink } from "../navigation/docs-link";
import { Checkbox, Field, Select } from "../form";
import { Suggestions } from "../pickers";
import { formatCount, formatNames, pluralize, protectableGuests } from "../model/view";
import { Notice } from "../severity";
import { clip } from "../untrusted";
import { useSelectedVms } from "./coverage";
import type { BackupSchedule } from "./next-run";

const VMS_SHOWN_MAX = 100;
const NAMES_SHOWN_MAX = 40;

const split = (list = "") =>
  list
    .split(",")
    .map((entry) => entry.trim())
    .filter(Boolean);

export function VmSelection({ saved }: { saved: BackupSchedule }) {
  const isAll = useSignal(!(saved.tags || saved.VMs));
  const tags = useSignal(saved.tags ?? "");
  const included = useSignal(split(saved.VMs));
  const excluded = useSignal(split(saved.excluded_VMs));
  const selection = {
    tags: isAll.value ? "" : split(tags.value).join(),
    VMs: isAll.value ? "" : included.value.join(),
    excluded_VMs: excluded.value.join(),
  };
  // The pool would take an empty selection for all VMs.
  const isEmpty = !isAll.value && !selection.tags && !selection.VMs;
  const refs = useSelectedVms(selection);
  const vms = protectableGuests.value;
  const covered = isEmpty ? [] : refs && vms.filter((vm) => refs.has(vm.ref));
  const others = refs && !isEmpty ? vms.filter((vm) => !refs.has(vm.ref)) : [];
  const windows = (covered ?? []).filter((vm) => {
    const distro = records.vm_guest_metrics.value.get(vm.guest_metrics)?.os_version.distro;
    return distro ? distro === "mswindows" : /^(true|1)$/i.test(vm.platform.viridian ?? "");
  });
  return (
    <>
      <div class="fields form-section">
        <Select
          label="Selection"
          initial={isAll.value ? "all" : "some"}
          options={[
            ["all", "All VMs"],
            ["some", "By tag or name"],
          ]}
          onPick={(mode) => (isAll.value = mode === "all")}
        />
        {!isAll.value && (
          <Field
            isWide
            label="Tags (comma-separated)"
            list="tags"
            autocomplete="off"
            required={!selection.VMs}
            pattern=".*[^,\s].*"
            title="Enter a tag, or choose VMs."
            placeholder="Enter tags, or choose VMs below"
            value={tags.value}
            onInput={(event) => (tags.value = event.currentTarget.value)}
          />
        )}
        <Suggestions id="tags" values={vms.flatMap((vm) => vm.tags)} />
      </div>
      {Object.entries(selection).map(([name, value]) => (
        <input key={name} type="hidden" name={name} value={value} />
      ))}
      {!isAll.value && (
        <VmPicker
          label="Chosen VMs"
          isOpen
          uuids={included.value}
          onChange={(uuids) => (included.value = uuids)}
        />
      )}
      <VmPicker
        label="Excluded VMs"
        uuids={excluded.value}
        onChange={(uuids) => (excluded.value = uuids)}
      />
      <section aria-label="Covered VMs" aria-live="polite" aria-busy={!covered}>
        <Notice tone={covered?.length === 0 ? "warning" : "info"}>
          {covered ? (
            <>
              <strong>
                Covers {formatCount(covered.length)} of {pluralize(vms.length, "VM")}
                {covered[0] ? ":" : "."}
              </strong>{" "}
              {formatNames(covered, NAMES_SHOWN_MAX)}
              {others.length > 0 && (
                <>
                  <br />
                  Not covered: {formatNames(others)}
                </>
              )}
            </>
          ) : (
            "Waiting for the list of covered VMs…"
          )}
        </Notice>
      </section>
      {windows.length > 0 && (
        <Notice tone="info">
          Set <code>VssOption</code> to 5 in {formatNames(windows)}. Windows otherwise counts each
          backup as a full one, which breaks backup chains inside the guest, such as SQL Server's.
          <DocsLink
            page="how-to/windows.md#backups-inside-the-guest"
            label="How to set VssOption"
          />
        </Notice>
      )}
    </>
  );
}

/** A searchable list of VMs with checkboxes. UUIDs of VMs that no longer exist are kept, because a restore reuses them. */
function VmPicker({
  label,
  isOpen,
  uuids,
  onChange,
}: {
  label: string;
  isOpen?: boolean;
  uuids: string[];
  onChange: (uuids: string[]) => void;
}) {
  const search = useSignal("");
  // The VMs that were chosen at first are listed first, and keep their position while they are clicked.
  const { value: initial } = useSignal(new Set(uuids));
  const chosen = new Set(uuids);
  const matching = protectableGuests.value
    .filter((vm) => vm.name_label.toLowerCase().includes(search.value.trim().toLowerCase()))
    .sort((a, b) => Number(initial.has(b.uuid)) - Number(initial.has(a.uuid)));
  const toggle = (uuid: string) =>
    onChange(chosen.has(uuid) ? uuids.filter((each) => each !== uuid) : [...uuids, uuid]);
  return (
    <details class="vm-picker" aria-label={label} open={isOpen || initial.size > 0}>
      <summary>
        {label} ({formatCount(protectableGuests.value.filter((vm) => chosen.has(vm.uuid)).length)})
      </summary>
      <input
        type="search"
        aria-label={`Search in ${label}`}
        placeholder="Search"
        onInput={(event) => (search.value = event.currentTarget.value)}
        onKeyDown={(event) => event.key === "Enter" && event.preventDefault()}
      />
      <div class="field-grid choices">
        {matching.slice(0, VMS_SHOWN_MAX).map(({ uuid, name_label }) => (
          <Checkbox key={uuid} checked={chosen.has(uuid)} onChange={() => toggle(uuid)}>
            {clip(name_label)}
          </Checkbox>
        ))}
      </div>
      {matching.length > VMS_SHOWN_MAX && (
        <p class="detail">
          Search to find the other {formatCount(matching.length - VMS_SHOWN_MAX)} VMs.
        </p>
      )}
    </details>
  );
}
