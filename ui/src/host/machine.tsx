// A host's machine: its versions, processors, network cards and storage, and what `vmpool doctor` says of it.

import { useSignal } from "@preact/signals";
import { useEffect } from "preact/hooks";
import { past, records } from "../api/live";
import { explain } from "../api/errors";
import { may } from "../api/role";
import { call } from "../api/xenapi";
import { Facts } from "../panel";
import { formatBytes, linkTo, type HostView } from "../pool/view";
import { Said } from "../said";

interface Finding {
  level: "ok" | "open" | "wrong";
  text: string;
  /** How to put it right; missing where there is nothing to do. */
  advice?: string;
}

export function Machine({ host }: { host: HostView }) {
  const cards = [...records.pif.value.values()].filter((pif) => pif.host === host.ref && pif.physical);
  const storage = [...records.pbd.value.values()]
    .filter((pbd) => pbd.host === host.ref && pbd.currently_attached)
    .flatMap((pbd) => records.sr.value.get(pbd.SR) ?? []);
  const { cpu_count, socket_count, modelname } = host.cpu_info;
  const facts = {
    Processors: [cpu_count, modelname].filter(Boolean).join(" × "),
    Sockets: socket_count,
    Memory: formatBytes(host.memoryTotal),
    ...Object.fromEntries(cards.map((pif) => [pif.device, `${pif.MAC}${pif.currently_attached ? "" : ", not connected"}`])),
    Storage: storage.length > 0 && storage.map((sr) => (
      <div key={sr.ref}>
        <a href={linkTo({ sr: sr.uuid })}>{sr.name_label}</a>{" "}
        {formatBytes(sr.physical_size - sr.physical_utilisation)} free of {formatBytes(sr.physical_size)}
      </div>
    )),
    Versions: versionsOf(host),
  };
  return (
    <>
      {!past.value && host.live && may("host.get_findings") && <Examination host={host} />}
      <Facts facts={facts} />
    </>
  );
}

/** What runs on it; what else it says of itself is for XenAPI's clients. */
function versionsOf({ software_version: { vmpool, libvirt, hypervisor } }: HostView): string {
  const versions = { vmpool, libvirt, hypervisor };
  return Object.entries(versions).flatMap(([name, version]) => (version ? [`${name} ${version}`] : [])).join(", ");
}

function Examination({ host }: { host: HostView }) {
  const findings = useSignal<Finding[] | null>(null);
  const problem = useSignal("");

  function examine() {
    findings.value = null;
    problem.value = "";
    call<Finding[]>("host.get_findings", host.ref).then(
      (found) => (findings.value = found),
      (error) => (problem.value = explain(error)),
    );
  }
  useEffect(examine, [host.ref]);

  return (
    <section aria-label={`What is wrong with ${host.name_label}`}>
      {!findings.value && !problem.value && <p role="status" class="detail">Examining it…</p>}
      {problem.value && <p class="problem">{problem}</p>}
      {findings.value && <Findings findings={findings.value} />}
      <button disabled={!findings.value && !problem.value} onClick={examine}>Examine it again</button>
    </section>
  );
}

/** What is wrong or open to others, and then all that is well. */
function Findings({ findings }: { findings: Finding[] }) {
  const troubles = findings.filter(({ level }) => level !== "ok");
  return (
    <>
      <ul class="findings">
        {troubles.map(({ level, text, advice }) => (
          <li key={text} class={level === "wrong" ? "problem" : "lacking"}>
            {text}
            {advice && <p class="detail"><Said text={advice.charAt(0).toUpperCase() + advice.slice(1)} /></p>}
          </li>
        ))}
      </ul>
      <details>
        <summary>{troubles.length ? "What is well" : "Nothing is wrong with it."}</summary>
        <ul>{findings.filter(({ level }) => level === "ok").map(({ text }) => <li key={text}>{text}</li>)}</ul>
      </details>
    </>
  );
}
