// The Logs tab of a host: the recent log of one of its services. Each request is recorded in the audit log.

import { call } from "../api/xenapi";
import { useSignal } from "@preact/signals";
import { LogText } from "../log-text";
import type { HostView } from "../model/view";
import { HostReport, whyNoReports } from "./report";

/** SERVICES in shared/protocol/requests/diagnostics.py. */
const SERVICES = [
  "vmpool-agent",
  "vmpool-machine",
  "vmpool-master",
  "vmpool-nats",
  "vmpool-arbiter",
  "libvirtd",
];

export function LogsTab({ host }: { host: HostView }) {
  const service = useSignal(SERVICES[0]!);
  const obstacle = whyNoReports(host);
  if (obstacle) return <p class="detail">Service logs are not shown. {obstacle}</p>;
  return (
    <HostReport
      title="Service log"
      host={host}
      fetch={() => call("host.get_service_log", host.ref, service.value)}
      input={service.value}
      controls={
        <select
          aria-label="Service"
          value={service.value}
          onChange={(event) => (service.value = event.currentTarget.value)}
        >
          {SERVICES.map((name) => (
            <option key={name}>{name}</option>
          ))}
        </select>
      }
    >
      {(text) =>
        text ? (
          <>
            <LogText label={`Log of ${service.value}`} text={text} />
            <p class="detail">Up to 500 recent lines, without passwords and keys.</p>
          </>
        ) : (
          <p class="detail">
            The journal has no entries of {service.value}. Not every host runs this service.
          </p>
        )
      }
    </HostReport>
  );
}
