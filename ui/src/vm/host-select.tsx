// The list from which a destination host for a VM is chosen.

import type { Ref, Vm } from "../api/records";
import { Select, type Option } from "../form";
import { formatBytes, freeMemoryOf, hosts, type HostView } from "../model/view";

/** Return the healthy host with the most free memory among those that satisfy `isPossible`. */
export const proposeHost = (isPossible: (host: HostView) => boolean): Ref | undefined =>
  hosts.value
    .filter((host) => host.enabled && isPossible(host))
    .sort((a, b) => a.problems.length - b.problems.length || freeMemoryOf(b) - freeMemoryOf(a))[0]
    ?.ref;

interface Props {
  vm: Vm;
  isPossible: (host: HostView) => boolean;
  initial: Ref | undefined;
  onPick?: (host: Ref) => void;
}

export function HostSelect({ vm, isPossible, initial, onPick }: Props) {
  const describe = (host: HostView) =>
    host.ref === vm.resident_on
      ? "current host"
      : !host.live
        ? "not available"
        : host.enabled
          ? `${host.isDegraded ? "degraded, " : ""}${formatBytes(freeMemoryOf(host))} free`
          : "disabled";
  return (
    <Select
      label="Destination host"
      name="host"
      required
      initial={initial}
      onPick={onPick}
      options={hosts.value.map(
        (host): Option => [host.ref, `${host.name_label} (${describe(host)})`, !isPossible(host)],
      )}
    />
  );
}
