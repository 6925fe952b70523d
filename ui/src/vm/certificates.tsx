// The state of a VM's outdated Secure Boot certificates, and the button that schedules or cancels their update.

import { pastRecords } from "../api/live";
import type { Vm } from "../api/records";
import { isPermitted } from "../api/role";
import { reportFailure } from "../api/tasks";
import { call } from "../api/xenapi";
import { showDialog } from "../dialog";
import { Badge } from "../severity";

const METHOD = "VM.update_secureboot_certificates_on_boot";

export const lacksCertificates = (vm: Vm): boolean =>
  ["update_available", "update_on_boot"].includes(vm.secureboot_certificates_state);

export function Certificates({ vm }: { vm: Vm }) {
  const isScheduled = vm.secureboot_certificates_state === "update_on_boot";
  return (
    <>
      {isScheduled ? (
        "Certificates will be updated at the next start"
      ) : (
        <Badge tone="warning">Certificates expired</Badge>
      )}{" "}
      {!pastRecords.value && isPermitted(METHOD) && (
        <button
          type="button"
          onClick={() =>
            reportFailure(
              `Update certificates of ${vm.name_label}`,
              isScheduled ? call(METHOD, vm.ref, false) : confirmUpdate(vm),
            )
          }
        >
          {isScheduled ? "Cancel update" : "Update certificates…"}
        </button>
      )}
    </>
  );
}

async function confirmUpdate(vm: Vm): Promise<void> {
  const confirmed = await showDialog({
    title: `Update the Secure Boot certificates of ${vm.name_label}`,
    detail:
      "Microsoft's certificates of 2023 are added at the next start. A reboot inside the guest is not sufficient. " +
      "BitLocker may then ask for its recovery key, and so may other disk encryption that " +
      "uses the TPM. Suspend BitLocker first, or have the key ready.",
    confirmLabel: "Schedule update",
  });
  if (confirmed) await call(METHOD, vm.ref, true);
}
