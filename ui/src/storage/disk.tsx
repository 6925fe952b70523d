// Disk actions shared by all views: resize, move to other storage, and delete.

import { computed } from "@preact/signals";
import { changesOf } from "../api/changes";
import { pastRecords, records } from "../api/live";
import type { Ref, Vdi } from "../api/records";
import { permissionError } from "../api/role";
import { reportFailure, runAndReport, runTask, showNotice } from "../api/tasks";
import { call } from "../api/xenapi";
import { showDialog } from "../dialog";
import { ActionList, Select } from "../form";
import { formatBytes, nameOf } from "../model/view";
import { offered, type ObjectAction } from "../object-actions";
import { useQuery } from "../use-query";
import { diskSrs, diskSrsAmong, srOptions } from "./sr-options";

const GIB = 2 ** 30;

/** Return the VMs that a disk is attached to, excluding snapshots. */
export const attachedVms = (vdi: Vdi): Ref[] =>
  vdi.VBDs.flatMap((ref) => records.vbd.value.get(ref)?.VM ?? []).filter(
    (vm) => !records.vm.value.get(vm)?.is_a_snapshot,
  );

export const diskName = (vdi: Vdi) => vdi.name_label || vdi.location;
export const isIso = (vdi: Vdi) => records.sr.value.get(vdi.SR)?.content_type === "iso";
export const isDeletable = (vdi: Vdi) =>
  vdi.VBDs.length === 0 && vdi.allowed_operations.includes("destroy");
const whyNotResizable = (vdi: Vdi) =>
  !pastRecords.value && vdi.allowed_operations.includes("resize")
    ? ""
    : "The disk cannot be resized now.";

const targetSrs = computed(diskSrs);
const fetchDestinations = async (vdi: Vdi) =>
  diskSrsAmong(await call("VDI.get_possible_SRs", vdi.ref));

/** Return the actions of a disk for the command palette. */
export const diskActions = (vdi: Vdi): ObjectAction[] =>
  offered<ObjectAction>([
    !isIso(vdi) && {
      label: "Resize",
      icon: "edit",
      blocker: permissionError("VDI.resize") || whyNotResizable(vdi),
      run: () => resize(vdi, diskName(vdi)),
    },
    !isIso(vdi) &&
      targetSrs.value.length > 1 && {
        label: "Move to other storage",
        icon: "storage",
        blocker: permissionError("VDI.pool_migrate"),
        run: () => reportFailure(`Move ${diskName(vdi)}`, chooseDestination(vdi)),
      },
    {
      label: "Delete",
      icon: "delete",
      blocker:
        permissionError("VDI.destroy") ||
        (isDeletable(vdi) ? "" : "The disk is attached or in use."),
      run: () => deleteDisk(vdi),
    },
  ]);

async function chooseDestination(vdi: Vdi): Promise<void> {
  const options = srOptions(await fetchDestinations(vdi));
  if (options.length === 0)
    return showNotice(`Move ${diskName(vdi)}`, "No other storage can take this disk now.");
  let sr = options[0]![0];
  const detail = (
    <Select label="Destination storage" options={options} onPick={(ref) => (sr = ref)} />
  );
  if (await showDialog({ title: `Move ${diskName(vdi)}`, detail, confirmLabel: "Move" }))
    await move(vdi, diskName(vdi), sr);
}

const move = (vdi: Vdi, name: string, sr: Ref) =>
  reportFailure(
    `Move ${name} to ${nameOf(sr)}`,
    changesOf((changes) => changes.add("VDI.pool_migrate", vdi.ref, sr, {})).apply(),
  );

export function DiskActions({ vdi }: { vdi: Vdi }) {
  const name = vdi.name_label || "disk";
  const hostsOfVms = attachedVms(vdi).map((vm) => records.vm.value.get(vm)?.resident_on);
  const inputs = [
    vdi.ref,
    vdi.SR,
    vdi.allowed_operations.join(),
    hostsOfVms.join(),
    records.pbd.value,
  ];
  const others = useQuery(() => fetchDestinations(vdi), inputs) ?? [];
  const blocker = whyNotResizable(vdi);
  return (
    <>
      <button
        type="button"
        disabled={!!blocker}
        title={blocker}
        aria-label={`Resize ${name}`}
        onClick={() => void resize(vdi, name)}
      >
        Resize
      </button>
      {others.length > 0 && (
        <ActionList
          label="Move to"
          aria-label={`Move ${name} to`}
          disabled={!!pastRecords.value}
          options={srOptions(others)}
          onPick={(sr) => void move(vdi, name, sr)}
        />
      )}
    </>
  );
}

async function resize(vdi: Vdi, name: string): Promise<void> {
  const currentGib = vdi.virtual_size / GIB;
  const current = formatBytes(vdi.virtual_size, { isPrecise: true, decimals: 2 });
  await showDialog({
    title: `Resize ${name}`,
    detail:
      `The current size is ${current}. Disks can only grow. Afterwards, ` +
      "extend the partition and file system in the guest.",
    confirmLabel: "Resize",
    text: {
      label: "New size (GiB)",
      value: String(Number((2 * currentGib).toFixed(2))),
      min: currentGib,
    },
    run: (input) => runTask("VDI.resize", vdi.ref, Math.round(Number(input.text) * GIB)),
  });
}

export async function deleteDisk(vdi: Vdi): Promise<void> {
  const name = vdi.name_label || "disk";
  const input = await showDialog({
    title: `Delete ${name}`,
    detail: "All data on the disk will be lost.",
    confirmLabel: "Delete",
    isDestructive: true,
  });
  if (input) await runAndReport(`Delete ${name}`, "VDI.destroy", vdi.ref);
}
