// Exports a VM or one of its disks as a download. A running VM is exported from a temporary snapshot.

import { records } from "../api/live";
import type { Ref, Vm } from "../api/records";
import { reportFailure, runTask, waitForTask } from "../api/tasks";
import { download } from "../api/transfers";
import { call } from "../api/xenapi";
import { showDialog } from "../dialog";
import { Select, type Option } from "../form";
import { uninstalledObjects, uninstallVm } from "./deletion";

/** Whether the guest may write to its disks. */
export const needsSnapshot = (vm: Vm) =>
  vm.power_state === "Running" || vm.power_state === "Paused";

export async function exportVm(vm: Vm): Promise<void> {
  const disks = vm.VBDs.flatMap((ref): Option[] => {
    const vbd = records.vbd.value.get(ref);
    const vdi = vbd?.type === "Disk" && vbd.mode === "RW" && records.vdi.value.get(vbd.VDI);
    return vdi
      ? [[vbd.userdevice, `qcow2 image of disk ${vbd.userdevice} (${vdi.name_label})`]]
      : [];
  });
  let device = "";
  const detail = (
    <div class="stack">
      <Select
        label="Format"
        options={[["", "XVA: the whole VM, for vmpool and XenServer"], ...disks]}
        onPick={(value) => (device = value)}
      />
      <p>
        Your browser downloads the file. It contains no snapshots and no memory.
        {needsSnapshot(vm) && " The VM keeps running, and is exported from a temporary snapshot."}
      </p>
    </div>
  );
  const title = `Export ${vm.name_label}`;
  if (await showDialog({ title, detail, confirmLabel: "Export" }))
    await reportFailure(title, runExport(vm, device));
}

/** Download the VM, or only its disk with the number `device`. If the tab is closed, the pool deletes the snapshot. */
async function runExport(vm: Vm, device: string): Promise<void> {
  const ref = needsSnapshot(vm)
    ? await runTask("VM.create_working_snapshot", vm.ref, "export", vm.uuid, false)
    : vm.ref;
  try {
    const vdi = device && (await diskOf(ref, device));
    const task_id = await call("task.create", `Export ${vm.name_label}`, "");
    await (device
      ? download("export_raw_vdi", {
          vdi,
          format: "qcow2",
          task_id,
          filename: `${vm.name_label}-${device}.qcow2`,
        })
      : download("export", { ref, task_id, filename: `${vm.name_label}.xva` }));
    await waitForTask(task_id);
  } finally {
    if (ref !== vm.ref) await uninstallVm(ref, await uninstalledObjects(ref));
  }
}

async function diskOf(vm: Ref, device: string): Promise<Ref> {
  const refs = await call("VM.get_VBDs", vm);
  const vbds = await Promise.all(refs.map((ref) => call("VBD.get_record", ref)));
  return vbds.find(({ userdevice }) => userdevice === device)?.VDI ?? "";
}
