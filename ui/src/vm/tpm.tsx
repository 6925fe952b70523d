// A VM's virtual TPM, which Windows 11 requires. It can be added or removed only while the VM is halted.

import type { Vm } from "../api/records";
import { reportFailure, runAndReport, runTask } from "../api/tasks";
import { call } from "../api/xenapi";
import { showDialog } from "../dialog";
import { useQuery } from "../use-query";

export function Tpm({ vm }: { vm: Vm }) {
  const tpms = useQuery(() => call("VM.get_VTPMs", vm.ref), [vm]);
  if (!tpms) return null;
  const blocker = vm.power_state === "Halted" ? "" : "Shut down the VM first.";
  const [tpm] = tpms;

  async function remove() {
    const detail =
      "The keys in the TPM are deleted permanently. A disk that the guest has encrypted with them, as BitLocker does, " +
      "can then be unlocked only with its recovery key.";
    if (
      await showDialog({
        title: `Remove the TPM of ${vm.name_label}`,
        detail,
        confirmLabel: "Remove",
        isDestructive: true,
      })
    )
      await runTask("VTPM.destroy", tpm!);
  }

  return (
    <>
      <div class="section-heading">
        <h3>TPM</h3>
      </div>
      <ul class="devices boxed">
        <li>
          {tpm ? <strong>TPM 2.0</strong> : <span class="detail">No TPM</span>}
          <div class="actions">
            <button
              type="button"
              disabled={!!blocker}
              title={blocker}
              onClick={() =>
                tpm
                  ? reportFailure("Remove TPM", remove())
                  : runAndReport("Add TPM", "VTPM.create", vm.ref, false)
              }
            >
              {tpm ? "Remove TPM" : "Add TPM"}
            </button>
          </div>
        </li>
      </ul>
    </>
  );
}
