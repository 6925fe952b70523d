// The form that starts a validation of the whole pool, or of selected hosts, SRs and networks.

import { useSignal, type Signal } from "@preact/signals";
import { useEffect } from "preact/hooks";
import { records, watchDetails } from "../api/live";
import type { Ref } from "../api/records";
import { call } from "../api/xenapi";
import { Checkbox, EditForm, optionsOf, type Option } from "../form";
import { compareNames, formatCount, hosts, nameOf } from "../model/view";

export const VALIDATE = "pool.validate";

/** Return the SRs that can hold disks. Local SRs often share a name, so their labels include the host. */
function srOptions(): Option[] {
  const hostOf = new Map([...records.pbd.value.values()].map(({ SR, host }) => [SR, host]));
  return [...records.sr.value.values()]
    .filter((sr) => sr.content_type !== "iso")
    .map(({ ref, name_label, shared }) => {
      const host = shared ? "" : nameOf(hostOf.get(ref) ?? "");
      return [ref, host ? `${name_label} (${host})` : name_label];
    });
}

export function StartForm({ onDone }: { onDone: () => void }) {
  useEffect(watchDetails, []);
  const [hostRefs, srRefs, networkRefs] = [
    useSignal<Ref[]>([]),
    useSignal<Ref[]>([]),
    useSignal<Ref[]>([]),
  ];
  const selection = [hostRefs.value, srRefs.value, networkRefs.value];
  const count = selection.flat().length;
  return (
    <EditForm
      kind="validation"
      label="Start validation"
      saveLabel={count ? `Validate ${formatCount(count)} selected` : "Validate whole pool"}
      save={() => call(VALIDATE, ...selection)}
      onDone={onDone}
    >
      <p>
        The validation takes several minutes, and continues if you close the browser. Select hosts
        to limit where the checks run. Select storage or networks to test only these.
      </p>
      <Choices label="Hosts" options={optionsOf(hosts.value)} selected={hostRefs} />
      <Choices label="Storage" options={srOptions()} selected={srRefs} />
      <Choices
        label="Networks"
        options={optionsOf(records.network.value.values())}
        selected={networkRefs}
      />
    </EditForm>
  );
}

/** A list of checkboxes. It is collapsed at first, so that a hundred hosts are a single tab stop. */
function Choices({
  label,
  options,
  selected,
}: {
  label: string;
  options: Option[];
  selected: Signal<Ref[]>;
}) {
  const refs = selected.value;
  const toggle = (ref: Ref) =>
    (selected.value = refs.includes(ref) ? refs.filter((each) => each !== ref) : [...refs, ref]);
  return (
    <details class="form-section">
      <summary>
        {label} {refs.length > 0 && <span class="detail">{formatCount(refs.length)} selected</span>}
      </summary>
      <div class="field-grid choices">
        {options
          .toSorted(([, a], [, b]) => compareNames(a, b))
          .map(([ref, name]) => (
            <Checkbox key={ref} checked={refs.includes(ref)} onChange={() => toggle(ref)}>
              {name}
            </Checkbox>
          ))}
        {options.length === 0 && <p class="detail">None</p>}
      </div>
    </details>
  );
}
