// The System tab of a host: the findings of `vmpool doctor`, package updates, hardware and software versions.

import { call } from "../api/xenapi";
import { records } from "../api/live";
import { PropertyList } from "../panel";
import { formatBytes, linkTo, type HostView, srName } from "../model/view";
import { TextWithCode } from "../text-with-code";
import { HostReport, whyNoReports } from "./report";
import { type PackageStatus, Updates } from "./updates";

type Finding = {
  level: "ok" | "warning" | "error";
  text: string;
  /** How to fix the problem. Absent if no action is needed. */
  advice?: string;
};

export function SystemTab({ host }: { host: HostView }) {
  const nics = [...records.pif.value.values()].filter(
    (pif) => pif.host === host.ref && pif.physical,
  );
  const storage = [...records.pbd.value.values()]
    .filter((pbd) => pbd.host === host.ref && pbd.currently_attached)
    .flatMap((pbd) => records.sr.value.get(pbd.SR) ?? []);
  const { cpu_count, socket_count, modelname } = host.cpu_info;
  const obstacle = whyNoReports(host);
  const properties = {
    CPUs: [cpu_count, modelname].filter(Boolean).join(" × "),
    Sockets: socket_count,
    Memory: formatBytes(host.memoryTotal),
    ...Object.fromEntries(
      nics.map((pif) => [
        pif.device,
        `${pif.MAC}${pif.currently_attached ? "" : ", not connected"}`,
      ]),
    ),
    Storage:
      storage.length > 0 &&
      storage.map((sr) => (
        <div key={sr.ref}>
          <a href={linkTo({ sr: sr.uuid })}>{srName(sr)}</a>
          <div class="detail">
            {formatBytes(sr.physical_size - sr.physical_utilisation)} free of{" "}
            {formatBytes(sr.physical_size)}
          </div>
        </div>
      )),
    Versions: versionsOf(host),
  };
  return (
    <>
      {obstacle ? (
        <p class="detail">Diagnostics and updates are not shown. {obstacle}</p>
      ) : (
        <>
          <HostReport
            title="Diagnostics"
            host={host}
            fetch={() => call("host.get_findings", host.ref) as Promise<Finding[]>}
          >
            {(findings) => <Findings findings={findings} />}
          </HostReport>
          <HostReport
            title="Updates"
            host={host}
            fetch={() => call("host.get_package_status", host.ref) as Promise<PackageStatus>}
          >
            {(status) => <Updates status={status} />}
          </HostReport>
        </>
      )}
      <div class="section-heading">
        <h3>Hardware and software</h3>
      </div>
      <PropertyList properties={properties} />
    </>
  );
}

/** Format the vmpool, libvirt and hypervisor versions. The other keys of software_version are for XenAPI clients. */
function versionsOf({ software_version: { vmpool, libvirt, hypervisor } }: HostView): string {
  const versions = { vmpool, libvirt, hypervisor };
  return Object.entries(versions)
    .flatMap(([name, version]) => (version ? [`${name} ${version}`] : []))
    .join(", ");
}

/**
 * Lists the errors and security exposures, followed in a collapsed section by the checks that
 * passed.
 */
function Findings({ findings }: { findings: Finding[] }) {
  const issues = findings.filter(({ level }) => level !== "ok");
  return (
    <>
      <ul class="findings">
        {issues.map(({ level, text, advice }) => (
          <li key={text} class={level === "error" ? "problem" : "attention"}>
            <TextWithCode text={text} />
            {advice && (
              <p class="detail">
                <TextWithCode text={advice.charAt(0).toUpperCase() + advice.slice(1)} />
              </p>
            )}
          </li>
        ))}
      </ul>
      <details hidden={issues.length === findings.length}>
        <summary>{issues.length ? "Passed checks" : "All checks passed"}</summary>
        <ul>
          {findings
            .filter(({ level }) => level === "ok")
            .map(({ text }) => (
              <li key={text}>{text}</li>
            ))}
        </ul>
      </details>
    </>
  );
}
