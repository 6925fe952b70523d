// The IP addresses of a guest.

import { records } from "../api/live";
import type { Vm } from "../api/records";

/** Return the addresses that the guest agent reports, IPv4 first, or else the static address from the VM's creation. */
export function addressesOf(vm: Vm): string[] {
  const reported = [
    ...new Set(Object.values(records.vm_guest_metrics.value.get(vm.guest_metrics)?.networks ?? {})),
  ];
  const known = vm.other_config["static-address"] ?? "";
  if (reported.length === 0) return known.split(" ").filter((each) => /^[\da-f.:]+$/i.test(each));
  return reported.sort((a, b) => Number(a.includes(":")) - Number(b.includes(":")));
}
