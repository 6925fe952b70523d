// Shows which hosts are connected to an SR or network, and which should be but are not.

import type { Ref } from "../api/records";
import { ExplainLink } from "../history/explanation";
import { hosts, formatNames, type HostView } from "../model/view";
import { Badge } from "../severity";

interface Props {
  /** The connected hosts. */
  connectedHosts: ReadonlySet<Ref>;
  /** Whether all hosts should be connected. */
  isPoolWide: boolean;
  of: { ref: Ref; name_label: string };
}

export function Connectivity({ connectedHosts, isPoolWide, of }: Props) {
  const [connected, disconnected] = [true, false].map((isConnected) =>
    hosts.value.filter((host) => connectedHosts.has(host.ref) === isConnected),
  ) as [HostView[], HostView[]];
  return (
    <div class="detail">
      {connected.length === 0 ? (
        <Badge tone="warning">Not connected to any host</Badge>
      ) : disconnected.length === 0 ? (
        <Badge tone="good">On all hosts</Badge>
      ) : (
        <span>On {formatNames(connected)}</span>
      )}
      {isPoolWide && disconnected.length > 0 && (
        <>
          {connected.length > 0 && (
            <span class="attention"> · not on {formatNames(disconnected)}</span>
          )}
          <ExplainLink of={of.ref} about={of.name_label} />
        </>
      )}
    </div>
  );
}
