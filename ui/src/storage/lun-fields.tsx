// The fields of the storage form with which the user finds and chooses a LUN on a SAN.

import { useSignal } from "@preact/signals";
import { useEffect, useRef } from "preact/hooks";
import { errorMessage } from "../api/errors";
import type { Ref } from "../api/records";
import { call } from "../api/xenapi";
import { Field, FormValues, Select, type Option } from "../form";
import { formatBytes, hosts } from "../model/view";
import { Notice } from "../severity";

/** A result of SR.probe_ext. It is complete if it names a LUN, and otherwise names an iSCSI target. */
export type ProbeResult = {
  configuration: Record<string, string>;
  complete: boolean;
  sr?: { uuid: string };
  extra_info: Record<string, string>;
};

interface Props {
  type: string;
  isIscsi: boolean;
  host: Ref;
  /** Receives the chosen LUN, or undefined if none is chosen. */
  onPick: (lun?: ProbeResult) => void;
}

const ISCSI_FIELDS = ["target", "chapuser", "chappassword"];

function lunOption({ extra_info: lun }: ProbeResult): Option {
  const text =
    `LUN ${lun.LUNid}: ${formatBytes(Number(lun.size))}, ${lun.content}, ${lun.vendor} ` +
    `${lun.model} (${lun.SCSIid})`;
  return [lun.SCSIid!, text, lun.use === "none"];
}

export function LunFields({ type, isIscsi, host, onPick }: Props) {
  const targets = useSignal<ProbeResult[]>([]);
  const luns = useSignal<ProbeResult[] | undefined>(undefined);
  const error = useSignal("");
  const isBusy = useSignal(false);
  // Identifies the current search. The results of earlier searches are discarded.
  const searches = useSignal(0);
  // The results may appear below the visible part of the dialog.
  const searchRow = useRef<HTMLDivElement>(null);
  useEffect(() => {
    if (luns.value || targets.value.length > 0 || error.value)
      searchRow.current?.scrollIntoView({ block: "start" });
  }, [luns.value, targets.value, error.value]);

  function clear({ keepsTargets = false } = {}) {
    searches.value++;
    if (!keepsTargets) targets.value = [];
    luns.value = undefined;
    error.value = "";
    isBusy.value = false;
    onPick(undefined);
  }

  /** List the targets or LUNs for a device configuration. A portal's only target is chosen automatically. */
  async function search(config: Record<string, string>): Promise<void> {
    clear({ keepsTargets: "targetIQN" in config });
    const current = searches.value;
    isBusy.value = true;
    const results = await (
      call("SR.probe_ext", host, config, type, {}) as Promise<ProbeResult[]>
    ).catch(errorMessage);
    if (current !== searches.value) return;
    isBusy.value = false;
    if (typeof results === "string") error.value = results;
    else if (results.every((each) => each.complete)) luns.value = results;
    else targets.value = results;
    if (targets.value === results && results.length === 1) await search(results[0]!.configuration);
  }

  function searchWithFields({ currentTarget: { form } }: { currentTarget: HTMLButtonElement }) {
    const values = new FormValues(form!);
    const given = ISCSI_FIELDS.map((field) => [field, values.text(field)]).filter(
      ([, value]) => value,
    );
    if (!isIscsi || (form!.elements.namedItem("target") as HTMLInputElement).reportValidity())
      void search(Object.fromEntries(given));
  }

  function pickTarget(iqn: string) {
    const target = targets.value.find((each) => each.configuration.targetIQN === iqn);
    if (target) void search(target.configuration);
    else clear({ keepsTargets: true });
  }

  const targetOptions = targets.value.map(
    ({ configuration }): Option => [configuration.targetIQN!, configuration.targetIQN!],
  );
  return (
    <>
      {isIscsi && (
        <>
          <Field
            isWide
            label="iSCSI portals"
            name="target"
            required
            placeholder="10.0.0.1, 10.0.1.1:3260"
            onInput={() => clear()}
          />
          <Field
            label="CHAP user"
            name="chapuser"
            placeholder="none"
            autocomplete="off"
            onInput={() => clear()}
          />
          <Field
            label="CHAP password"
            name="chappassword"
            type="password"
            autocomplete="new-password"
            onInput={() => clear()}
          />
          <details class="wide">
            <summary>Initiator names of the hosts</summary>
            <ul class="devices">
              {hosts.value.map((each) => (
                <li key={each.ref}>
                  <span>{each.name_label}</span>
                  <span>{each.iscsi_iqn || "none"}</span>
                </li>
              ))}
            </ul>
          </details>
        </>
      )}
      <div class="wide" ref={searchRow}>
        <button type="button" disabled={isBusy.value} onClick={searchWithFields}>
          {isBusy.value ? "Searching…" : "Find LUNs"}
        </button>
      </div>
      {targets.value.length > 0 && (
        <Select
          isWide
          label="Target"
          required
          options={
            targetOptions.length > 1 ? [["", "Choose a target"], ...targetOptions] : targetOptions
          }
          onPick={pickTarget}
        />
      )}
      {!!luns.value?.length && (
        <Select
          isWide
          label="LUN"
          required
          options={[["", "Choose a LUN"], ...luns.value.map(lunOption)]}
          onPick={(id) => onPick(luns.value!.find((each) => each.extra_info.SCSIid === id))}
        />
      )}
      {luns.value?.length === 0 && (
        <div class="wide">
          <Notice role="status" tone="warning">
            The SAN offers no LUN to the pool. Allow the hosts' initiators on the SAN.
          </Notice>
        </div>
      )}
      {error.value && (
        <div class="wide">
          <Notice role="alert" tone="critical">
            {error.value}
          </Notice>
        </div>
      )}
    </>
  );
}
