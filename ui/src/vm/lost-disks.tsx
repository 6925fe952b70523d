// The rows of the Devices tab for the disks that have vanished with their SR or host.

import { pastRecords } from "../api/live";
import type { Vm } from "../api/records";
import { isPermitted } from "../api/role";
import { call } from "../api/xenapi";
import { showDialog } from "../dialog";
import { Badge } from "../severity";

const METHOD = "VM.accept_disk_loss";

export function LostDisks({ vm }: { vm: Vm }) {
  const accept = (device: string, name: string) =>
    showDialog({
      title: `Accept the loss of ${name}`,
      detail: `${vm.name_label} continues without this disk. The backups and replicas that have its data will expire.`,
      confirmLabel: "Accept loss",
      isDestructive: true,
      run: () => call(METHOD, vm.ref, [device]),
    });
  return (
    <>
      {Object.entries(vm.lost_disks).map(([device, name]) => (
        <li key={device}>
          <div>
            <strong>{name}</strong> <Badge tone="warning">lost</Badge>
            <div class="detail">
              Disk {device} has vanished. Reconnect its storage, or restore the VM from a backup.
            </div>
          </div>
          {!pastRecords.value && isPermitted(METHOD) && (
            <div class="actions">
              <button
                type="button"
                aria-label={`Accept the loss of ${name}`}
                onClick={() => void accept(device, name)}
              >
                Accept loss
              </button>
            </div>
          )}
        </li>
      ))}
    </>
  );
}
