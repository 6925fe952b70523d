// One SR: its disks, and what can be done to it.

import { past, records } from "../api/live";
import type { Pbd, Ref, Sr, Vdi, Vm } from "../api/records";
import { refusal } from "../api/role";
import { attempt, report, run, runNow, runTask } from "../api/tasks";
import { call, callAt } from "../api/xenapi";
import { Allowed } from "../allowed";
import { useAnswer } from "../answer";
import { ask } from "../ask";
import { Story } from "../history/story";
import { AskWhy } from "../history/why";
import { Panel, type Tab } from "../panel";
import { isNamed } from "../pool/search";
import { byName, formatBytes, go, hosts, linkTo, namesIn, place, pool } from "../pool/view";
import { rename } from "../rename";
import { DiskActions, holdersOf, remove } from "./disk";
import { isIsoLibrary, pbdsOf } from "./choice";
import { Fullness } from "./srs";

/** The search finds the others. */
const SHOWN_MAX = 200;
const NAMED_MAX = 20;

const TABS: Record<string, Tab<{ sr: Sr }>> = {
  "": { label: "Disks", Content: Disks },
  usage: { label: "What fills it", Content: Usage },
  history: { label: "History", Content: ({ sr }) => <Story wanted={{ ref: sr.ref }} /> },
};

export function SrPanel({ sr }: { sr: Sr }) {
  const kind = `${sr.shared ? "Shared" : "On one host"}, type ${sr.type}`;
  return <Panel name={sr.name_label} state={null} status={kind} actions={<Actions sr={sr} />} tabs={TABS} of={{ sr }} at={{ sr: sr.uuid }} />;
}

function Actions({ sr }: { sr: Sr }) {
  const isDefault = sr.ref === pool.value?.default_SR;
  return (
    <Allowed to="SR.forget">
      <button onClick={() => void run(`Look into ${sr.name_label}`, "SR.scan", sr.ref)}>Look for new files</button>
      {!isIsoLibrary(sr) && (
        <button
          disabled={isDefault}
          title={isDefault ? "New disks go here already." : ""}
          onClick={() => void runNow(`Make ${sr.name_label} the default`, "pool.set_default_SR", pool.value?.ref, sr.ref)}
        >
          Make it the default
        </button>
      )}
      {lacking(sr).map((host) => (
        <button key={host.ref} onClick={() => attempt(`Connect ${host.name_label}`, connect(sr, host.ref))}>Connect {host.name_label}</button>
      ))}
      <button onClick={() => void rename("SR", sr)}>Rename</button>
      <button class="harsh" onClick={() => attempt(`Disconnect ${sr.name_label}`, forget(sr))}>Disconnect</button>
    </Allowed>
  );
}

/** The hosts that respond and should reach it, but do not. */
function lacking(sr: Sr) {
  const pbds = pbdsOf(sr.ref);
  const isLacked = (host: Ref) => {
    const pbd = pbds.find((pbd) => pbd.host === host);
    return pbd ? !pbd.currently_attached : sr.shared;
  };
  return hosts.value.filter((host) => host.live && isLacked(host.ref));
}

/** Connect a host again, or as the others are that reach the storage. */
async function connect(sr: Sr, host: Ref): Promise<void> {
  const pbds = pbdsOf(sr.ref);
  const own = pbds.find((pbd) => pbd.host === host)?.ref;
  const like = async () => (await call<Pbd>("PBD.get_record", pbds[0]!.ref)).device_config;
  await runTask("PBD.plug", own ?? (await runTask("PBD.create", { host, SR: sr.ref, device_config: await like() })));
}

async function forget(sr: Sr): Promise<void> {
  const refs = [...records.vdi.value.values()].filter((vdi) => vdi.SR === sr.ref).flatMap(holdersOf);
  const vms = [...new Set(refs)].flatMap((ref) => records.vm.value.get(ref) ?? []).sort(byName);
  const users = vms.filter((vm) => vm.power_state !== "Halted");
  if (users.length > 0) {
    const detail = `Shut down the VMs that use it first: ${namesIn(users, NAMED_MAX)}.`;
    return void (await ask({ title: `${sr.name_label} is in use`, detail, verb: "Close", isNotice: true }));
  }
  if (!(await ask({ title: `Disconnect ${sr.name_label}?`, detail: <WithoutIt vms={vms} />, verb: "Disconnect", isHarsh: true }))) return;
  for (const pbd of pbdsOf(sr.ref)) if (pbd.currently_attached) await runTask("PBD.unplug", pbd.ref);
  await runTask("SR.forget", sr.ref);
  // Not the panel that somebody has opened meanwhile.
  if (place.peek().sr === sr.uuid) go({});
}

/** What would become of the VMs that have disks there. */
function WithoutIt({ vms }: { vms: Vm[] }) {
  return (
    <>
      <p>The pool forgets it and its disks. What is on them is kept, and can be connected again.</p>
      {vms.length > 0 && <p>These VMs would lose their disks: {namesIn(vms, NAMED_MAX)}.</p>}
    </>
  );
}

function Disks({ sr }: { sr: Sr }) {
  const disks = [...records.vdi.value.values()].filter((vdi) => vdi.SR === sr.ref && vdi.managed);
  const found = disks.filter((vdi) => isNamed(`${vdi.name_label} ${vdi.location} ${vdi.uuid}`));
  // Of a VM with many snapshots, its disks come first.
  found.sort((one, other) => Number(one.is_a_snapshot) - Number(other.is_a_snapshot) || byName(one, other));
  return (
    <>
      <Fullness sr={sr} />
      <Allowed to="VDI.destroy">
        <ul class="devices">{found.slice(0, SHOWN_MAX).map((vdi) => <Disk key={vdi.ref} vdi={vdi} isIso={isIsoLibrary(sr)} />)}</ul>
      </Allowed>
      {found.length === 0 && <p class="detail">{disks.length ? "Nothing is called that." : "Nothing is in it yet."}</p>}
      {found.length > SHOWN_MAX && <p class="detail">{found.length - SHOWN_MAX} more: search for a part of the name.</p>}
    </>
  );
}

type Used = { VM: Ref; name_label: string; disks: string; snapshots: string; is_shared?: string };

const WEEK_MS = 7 * 24 * 3_600_000;
const total = (each?: Used) => Number(each?.disks ?? 0) + Number(each?.snapshots ?? 0);

/** Who takes the room, the largest first, and how that has changed in a week. */
function Usage({ sr }: { sr: Sr }) {
  const reason = refusal("SR.get_usage");
  const usageAt = async (moment: string) => (reason ? undefined : callAt<Used[]>(moment, "SR.get_usage", sr.ref));
  const used = useAnswer(() => usageAt("").catch((error) => void report(`What fills ${sr.name_label}`, error)), [sr.physical_utilisation]);
  // Nothing is said of an SR that is younger.
  const before = useAnswer(() => usageAt(new Date(Date.now() - WEEK_MS).toISOString()), []);
  if (!used) return <p class="detail">{reason || "…"}</p>;
  return (
    <>
      <Fullness sr={sr} />
      <ul class="devices">
        {used.slice(0, SHOWN_MAX).map((each) => {
          const vm = records.vm.value.get(each.VM);
          const snapshots = Number(each.snapshots);
          const then = before?.find((old) => old.VM === each.VM && (vm || old.name_label === each.name_label));
          const grown = before ? total(each) - total(then) : 0;
          const details = [
            !vm && !each.is_shared && "of no VM",
            snapshots > 0 && `${formatBytes(snapshots)} for snapshots`,
            grown !== 0 && `${formatBytes(Math.abs(grown))} ${grown > 0 ? "more" : "less"} than a week ago`,
          ];
          return (
            <li key={`${each.VM} ${each.name_label}`}>
              <span>
                {vm ? <a href={linkTo({ vm: vm.uuid })}>{each.name_label}</a> : each.name_label}{" "}
                <span class="detail">{details.filter(Boolean).join(", ")}</span>
              </span>
              <span>{formatBytes(total(each))}</span>
            </li>
          );
        })}
      </ul>
      {used.length === 0 && <p class="detail">Nothing is in it yet.</p>}
    </>
  );
}

function Disk({ vdi, isIso }: { vdi: Vdi; isIso: boolean }) {
  const vms = holdersOf(vdi).flatMap((ref) => records.vm.value.get(ref) ?? []);
  const isWondered = vdi.missing || (vdi.read_only && !isIso);
  const state = vdi.missing ? "missing" : vdi.read_only && !isIso ? "read-only" : vdi.is_a_snapshot ? "snapshot" : vms.length || isIso ? "" : "of no VM";
  return (
    <li>
      <span>
        {vdi.name_label || vdi.location} {vms.map((vm) => <a key={vm.ref} class="detail" href={linkTo({ vm: vm.uuid })}>{vm.name_label} </a>)}
        <span class="detail">{state}</span>
        {isWondered && <AskWhy of={vdi.ref} about={vdi.name_label} />}
      </span>
      <div class="actions">
        <span>{formatBytes(vdi.virtual_size)}</span>
        {!isIso && !vdi.is_a_snapshot && <DiskActions vdi={vdi} />}
        {vdi.VBDs.length === 0 && (
          <button
            class="harsh"
            disabled={!!past.value || !vdi.allowed_operations.includes("destroy")}
            aria-label={`Delete ${vdi.name_label}`}
            onClick={() => void remove(vdi)}
          >
            Delete
          </button>
        )}
      </div>
    </li>
  );
}
