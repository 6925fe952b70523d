// The storage panel: the disks, usage and actions of one SR.

import { hasDetails, records } from "../api/live";
import type { Ref, Sr } from "../api/records";
import { permissionError } from "../api/role";
import { reportFailure, reportError, runAndReport, callAndReport, runTask } from "../api/tasks";
import { call, callAt } from "../api/xenapi";
import { useQuery } from "../use-query";
import { showDialog } from "../dialog";
import { ObjectHistory } from "../history/object-history";
import { Panel, type Tab } from "../panel";
import {
  byName,
  formatBytes,
  navigate,
  hosts,
  linkTo,
  formatNames,
  route,
  pool,
  srName,
} from "../model/view";
import { rename } from "../rename";
import { attachedVms } from "./disk";
import { isIsoLibrary, pbdsOf } from "./sr-options";
import { canRelocate, relocate } from "./relocate";
import { acceptRollback } from "./rollback";
import { blockerOf, Losses } from "./losses";
import { idsOf, type Loss } from "../host/shown-plan";
import { DiskTable } from "./disk-table";
import { Badge, Bar, Meter } from "../severity";
import { ActionBar, offered, type ObjectAction } from "../object-actions";

/** The maximum number of rows. */
const SHOWN_MAX = 200;
const LISTED_NAMES_MAX = 20;

export const TABS: Record<string, Tab<{ sr: Sr }>> = {
  "": { label: "Disks", Content: Disks },
  usage: { label: "Storage usage", Content: Usage },
  history: { label: "History", Content: ({ sr }) => <ObjectHistory object={sr.ref} /> },
};

const LUN_TABS: typeof TABS = { ...TABS, paths: { label: "Paths", Content: Paths } };

export function SrPanel({ sr }: { sr: Sr }) {
  const badges = (
    <>
      <Badge>{sr.shared ? "shared" : "local"}</Badge> <Badge title="Storage type">{sr.type}</Badge>{" "}
      {sr.data_loss && (
        <Badge tone="critical" title={sr.data_loss}>
          older copy
        </Badge>
      )}{" "}
      {sr.ref === pool.value?.default_SR && (
        <Badge tone="info" title="New disks are created here by default">
          default
        </Badge>
      )}
    </>
  );
  const isOnLun = pbdsOf(sr.ref).some((pbd) => pbd.device_config.SCSIid);
  return (
    <Panel
      name={srName(sr)}
      icon="storage"
      state={badges}
      status=""
      actions={<ActionBar actions={srActions(sr)} />}
      tabs={isOnLun ? LUN_TABS : TABS}
      of={{ sr }}
      at={{ sr: sr.uuid }}
    />
  );
}

/** Return the actions of an SR. The first one is its button. */
export function srActions(sr: Sr): ObjectAction[] {
  const name = srName(sr);
  const connections = disconnectedHosts(sr).map(
    (host, index): ObjectAction => ({
      label: `Connect ${host.name_label}`,
      icon: "host",
      style: index === 0 ? "primary" : undefined,
      run: () => reportFailure(`Connect ${host.name_label}`, connect(sr, host.ref)),
    }),
  );
  return offered<ObjectAction>([
    Boolean(sr.data_loss) && {
      label: "Accept older copy",
      icon: "check",
      run: () => reportFailure(`Accept the older copy of ${name}`, acceptRollback(sr)),
    },
    ...connections,
    {
      label: "Rescan",
      icon: "reboot",
      run: () => runAndReport(`Rescan ${name}`, "SR.scan", sr.ref),
    },
    !isIsoLibrary(sr) &&
      sr.ref !== pool.value?.default_SR && {
        label: "Set as default",
        icon: "check",
        run: () =>
          callAndReport(`Set ${name} as default`, "pool.set_default_SR", pool.value!.ref, sr.ref),
      },
    { label: "Rename", icon: "edit", run: () => rename("SR", sr) },
    canRelocate(sr) && {
      label: "Change location",
      icon: "edit",
      run: () => reportFailure(`Change the location of ${name}`, relocate(sr)),
    },
    {
      label: "Disconnect",
      icon: "close",
      style: "danger",
      // The confirmation lists the VMs that would lose their disks.
      blocker: hasDetails.value ? "" : "The disks are still being loaded.",
      run: () => reportFailure(`Disconnect ${name}`, forget(sr)),
    },
  ]).map((action, index) => ({
    ...action,
    isButton: index === 0,
    blocker: permissionError("SR.forget") || action.blocker,
  }));
}

/**
 * Return the live hosts that should be connected to an SR but are not: their PBD is unplugged, or
 * the SR is shared and they have no PBD.
 */
function disconnectedHosts(sr: Sr) {
  const pbds = pbdsOf(sr.ref);
  const isDisconnected = (host: Ref) => {
    const pbd = pbds.find((pbd) => pbd.host === host);
    return pbd ? !pbd.currently_attached : sr.shared;
  };
  return hosts.value.filter((host) => host.live && isDisconnected(host.ref));
}

/** Plug a host's PBD. If the host has none, create one with the configuration of another host. */
async function connect(sr: Sr, host: Ref): Promise<void> {
  const pbds = pbdsOf(sr.ref);
  const existingPbd = pbds.find((pbd) => pbd.host === host)?.ref;
  const fetchConfig = async () => (await call("PBD.get_record", pbds[0]!.ref)).device_config;
  await runTask(
    "PBD.plug",
    existingPbd ??
      (await runTask("PBD.create", { host, SR: sr.ref, device_config: await fetchConfig() })),
  );
}

/**
 * After confirmation, unplug and forget an SR; its data remains. Its panel is closed if it is open.
 * Shows a notice instead if a VM that is not halted uses it.
 */
async function forget(sr: Sr): Promise<void> {
  const refs = [...records.vdi.value.values()]
    .filter((vdi) => vdi.SR === sr.ref)
    .flatMap(attachedVms);
  const vms = [...new Set(refs)].flatMap((ref) => records.vm.value.get(ref) ?? []).sort(byName);
  const users = vms.filter((vm) => vm.power_state !== "Halted");
  const losses = (await call("SR.preview_forget", sr.ref)) as Loss[];
  const blocker = blockerOf(losses);
  if (users.length > 0 || blocker) {
    const detail = blocker
      ? `The pool refuses this, because ${blocker}.`
      : `Shut down the VMs that use this storage first: ${formatNames(users, LISTED_NAMES_MAX)}.`;
    return void (await showDialog({
      title: `Cannot disconnect ${srName(sr)}`,
      detail,
      confirmLabel: "Close",
      isNotice: true,
    }));
  }
  if (
    !(await showDialog({
      title: `Disconnect ${srName(sr)}`,
      detail: <DisconnectWarning losses={losses} />,
      confirmLabel: "Disconnect",
      isDestructive: true,
    }))
  )
    return;
  await runTask("SR.uninstall", sr.ref, idsOf(losses));
  // Close the panel, unless the user has opened another one meanwhile.
  if (route.peek().sr === sr.uuid) navigate({});
}

/** Describes the effect of disconnecting an SR on the objects that have data in it. */
function DisconnectWarning({ losses }: { losses: Loss[] }) {
  return (
    <>
      <p>
        The storage and its disks are removed from the pool. The data is kept, and the storage can
        be reattached later.
      </p>
      <Losses losses={losses} />
    </>
  );
}

function UsageBar({ sr }: { sr: Sr }) {
  return (
    <dl class="meters">
      <dt>Used</dt>
      <dd>
        <Bar fraction={sr.physical_utilisation / (sr.physical_size || 1)} />
      </dd>
      <dd>
        {formatBytes(sr.physical_utilisation)} of {formatBytes(sr.physical_size)}
      </dd>
    </dl>
  );
}

function Disks({ sr }: { sr: Sr }) {
  return (
    <div class="stack">
      <UsageBar sr={sr} />
      <DiskTable sr={sr} />
    </div>
  );
}

/** Each host's paths to the SR's LUN. */
function Paths({ sr }: { sr: Sr }) {
  const pbds = pbdsOf(sr.ref);
  return (
    <>
      <p class="detail">LUN {pbds[0]?.device_config.SCSIid}</p>
      <ul class="devices" aria-label="Paths">
        {hosts.value.map((host) => {
          const pbd = pbds.find(
            (each) => each.host === host.ref && each.currently_attached && host.live,
          );
          return (
            <li key={host.ref}>
              <span>
                {host.name_label}{" "}
                <span class="detail">{pbd?.device_config.target && host.iscsi_iqn}</span>
              </span>
              <span>
                {!pbd && <Badge tone="warning">Not connected</Badge>}
                {Object.entries(pbd?.paths ?? {}).map(([name, isUp]) => (
                  <Badge key={name} tone={isUp ? "good" : "critical"}>
                    {name} {isUp ? "up" : "failed"}
                  </Badge>
                ))}
              </span>
            </li>
          );
        })}
      </ul>
    </>
  );
}

type UsageEntry = {
  VM: Ref;
  name_label: string;
  disks: string;
  snapshots: string;
  is_shared?: string;
};

const WEEK_MS = 7 * 24 * 3_600_000;
const total = (each?: UsageEntry) => Number(each?.disks ?? 0) + Number(each?.snapshots ?? 0);

/** A size, with a bar for its share of the used space of an SR. */
const Share = ({ bytes, of }: { bytes: number; of: Sr }) => (
  <Meter
    fraction={bytes / (of.physical_utilisation || 1)}
    tone="info"
    text={formatBytes(bytes, { isPrecise: true })}
  />
);

/**
 * The space used per VM, largest first, with the change over the last week. It also lists
 * unattached disks and the space for snapshots, in at most SHOWN_MAX rows. The figures are current
 * even while the history is shown. Without permission, only the reason is shown.
 */
function Usage({ sr }: { sr: Sr }) {
  const reason = permissionError("SR.get_usage");
  const usageAt = async (moment: string) =>
    reason ? undefined : (callAt(moment, "SR.get_usage", sr.ref) as Promise<UsageEntry[]>);
  const used = useQuery(
    () => usageAt("").catch((error) => void reportError(`Load usage of ${srName(sr)}`, error)),
    [sr.physical_utilisation],
  );
  // For an SR that is less than a week old, this query fails and no change is shown.
  const before = useQuery(() => usageAt(new Date(Date.now() - WEEK_MS).toISOString()), []);
  if (!used) return <p class="detail">{reason || "…"}</p>;
  const remainder =
    sr.physical_utilisation - used.slice(0, SHOWN_MAX).reduce((sum, each) => sum + total(each), 0);
  return (
    <>
      <UsageBar sr={sr} />
      <ul class="devices usage">
        {used.slice(0, SHOWN_MAX).map((each) => {
          const vm = records.vm.value.get(each.VM);
          const snapshots = Number(each.snapshots);
          const previous = before?.find(
            (old) => old.VM === each.VM && (vm || old.name_label === each.name_label),
          );
          const growth = before ? total(each) - total(previous) : 0;
          const details = [
            !vm && !each.is_shared && "unattached",
            snapshots > 0 && `${formatBytes(snapshots)} for snapshots`,
            growth !== 0 &&
              `${formatBytes(Math.abs(growth))} ${growth > 0 ? "more" : "less"} than a week ago`,
          ];
          return (
            <li key={`${each.VM} ${each.name_label}`}>
              <span>
                {vm ? <a href={linkTo({ vm: vm.uuid })}>{each.name_label}</a> : each.name_label}{" "}
                <span class="detail">{details.filter(Boolean).join(", ")}</span>
              </span>
              <Share bytes={total(each)} of={sr} />
            </li>
          );
        })}
        {remainder > 0 && (
          <li>
            <span>
              Other{" "}
              <span class="detail">
                {used.length > SHOWN_MAX && "further VMs, "}metadata, and files that the pool does
                not manage
              </span>
            </span>
            <Share bytes={remainder} of={sr} />
          </li>
        )}
        {(used.length > 0 || remainder > 0) && (
          <li>
            <strong>Total used</strong>
            <strong>
              {formatBytes(sr.physical_utilisation - Math.min(0, remainder), { isPrecise: true })}
            </strong>
          </li>
        )}
        {sr.physical_size > 0 && (
          <li>
            <span>Free</span>
            <span>
              {formatBytes(Math.max(0, sr.physical_size - sr.physical_utilisation), {
                isPrecise: true,
              })}
            </span>
          </li>
        )}
      </ul>
      {used.length === 0 && remainder <= 0 && <p class="detail">No space is in use.</p>}
    </>
  );
}
