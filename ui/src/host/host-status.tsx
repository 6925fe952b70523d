// The badge with a host's status.

import { Badge } from "../severity";
import { statusOf } from "./unresponsive";
import { hasFailed, isJoining, type HostView } from "../model/view";

export const stateOf = (host: HostView): string =>
  statusOf(host) || (host.enabled ? "available" : "disabled");

export function HostStatus({ host }: { host: HostView }) {
  const state = stateOf(host);
  return (
    <Badge
      tone={
        state === "available"
          ? "good"
          : hasFailed(host)
            ? "critical"
            : isJoining(host)
              ? "info"
              : "warning"
      }
    >
      {state}
    </Badge>
  );
}
