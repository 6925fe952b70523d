// The badge with a host's status, and the list of its conditions.

import { Badge } from "../severity";
import { statusOf } from "./unresponsive";
import { hasFailed, isJoining, type HostView } from "../model/view";

export const stateOf = (host: HostView): string =>
  statusOf(host) ||
  [host.isDegraded && "degraded", !host.enabled && "disabled"].filter(Boolean).join(", ") ||
  "available";

export const Conditions = ({ host }: { host: HostView }) => (
  <>
    {host.problems.map(({ text }) => (
      <p key={text} class="condition attention">
        {text}
      </p>
    ))}
  </>
);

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
