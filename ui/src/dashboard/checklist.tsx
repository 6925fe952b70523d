// The first-run checklist, which the dashboard shows until all steps are done or the user hides it.

import type { Permission } from "../api/methods";
import { signal } from "@preact/signals";
import { useAlertChannels } from "../alerts/channels";
import { hasDetails, pastRecords, records } from "../api/live";
import { isPermitted } from "../api/role";
import { reportFailure } from "../api/tasks";
import { addHost } from "../host/add-host";
import { Icon } from "../icon";
import { guests, hosts, isCreating, linkTo, pool, type Route } from "../model/view";
import { Meter } from "../severity";
import { hasPassed } from "../validation/outcomes";

type Step = {
  title: string;
  detail: string;
  isDone: boolean;
  /** The label of the link or button. */
  label: string;
  /** The view in which the step is done. */
  to?: Route;
  /** For a step that is done in a dialog: the API method that it requires, and the function that opens the dialog. */
  action?: { method: Permission; run: () => unknown };
};

function steps(isNotifying: boolean): Step[] {
  const {
    backup_schedules = {},
    state_backups = {},
    ha_enabled = false,
    last_validation = {},
  } = pool.value ?? {};
  const hasStorage = [...records.sr.value.values()].some((sr) => sr.content_type !== "iso");
  const hasNetwork = [...records.network.value.values()].some((network) => network.PIFs.length > 0);
  return [
    {
      title: "Add hosts",
      detail: "Two hosts allow live migration. Three hosts tolerate one host failure.",
      isDone: hosts.value.length > 1,
      label: "Add host…",
      action: { method: "pool.create_join_token", run: () => reportFailure("Add host", addHost()) },
    },
    {
      title: "Add storage",
      detail: "VMs on shared storage can restart on any host.",
      isDone: hasStorage,
      label: "View storage",
      to: { view: "storage" },
    },
    {
      title: "Connect a network",
      detail: "Use the hosts' own network, or add a VLAN or a bond.",
      isDone: hasNetwork,
      label: "View networks",
      to: { view: "networks" },
    },
    {
      title: "Validate the pool",
      detail: "Test the hosts, storage, migration and networks before you rely on them.",
      isDone: hasPassed(last_validation),
      label: "View validation",
      to: { view: "validation" },
    },
    {
      title: "Create the first VM",
      detail:
        "Choose a cloud image, or install from an ISO file that you have imported under Storage.",
      isDone: guests.value.some((vm) => vm.job.purpose !== "validation"),
      label: "Create VM",
      action: { method: "VM.install", run: () => (isCreating.value = true) },
    },
    {
      title: "Enable high availability",
      detail: "Restart VMs on another host if their host fails.",
      isDone: ha_enabled,
      label: "Set up HA",
      to: { view: "pool" },
    },
    {
      title: "Schedule backups",
      detail: "Back up VMs to a directory, an NFS share or S3.",
      isDone: Object.keys(backup_schedules).length > 0,
      label: "Set up backups",
      to: { view: "backups" },
    },
    {
      title: "Create the recovery key",
      detail:
        "To back up the pool's own state, run “sudo vmpool pool recovery-key” on a master. Keep the key elsewhere.",
      isDone: Object.keys(state_backups).length > 0,
      label: "View backups",
      to: { view: "backups" },
    },
    {
      title: "Send alerts by email",
      detail: "Learn of a failed host or backup without watching this dashboard.",
      isDone: isNotifying,
      label: "Set up notifications",
      to: { view: "pool" },
    },
  ];
}

const HIDDEN_STORAGE_KEY = "vmpool.checklist-hidden";
/** The UUID of the pool whose checklist was hidden in this browser. */
const hiddenFor = signal(localStorage.getItem(HIDDEN_STORAGE_KEY));

function hide(): void {
  hiddenFor.value = pool.value!.uuid;
  localStorage.setItem(HIDDEN_STORAGE_KEY, hiddenFor.value);
}

/** With `isCompact`, only the open steps are listed, and only for users who can do them. */
export function Checklist({ isCompact = false }: { isCompact?: boolean }) {
  const isRelevant = hasDetails.value && !pastRecords.value && isPermitted("pool.enable_ha");
  const channels = useAlertChannels();
  if (isCompact && (!isRelevant || hiddenFor.value === pool.value?.uuid)) return null;
  const all = steps(!!channels?.some(({ problem }) => !problem));
  const doneCount = all.filter(({ isDone }) => isDone).length;
  const next = all.find(({ isDone }) => !isDone);
  if (!next) return null;
  return (
    <section class="card checklist" aria-label="Getting started">
      <div class="card-heading">
        <h2>Getting started</h2>
        {isCompact && (
          <button type="button" class="quiet" onClick={hide}>
            Hide checklist
          </button>
        )}
      </div>
      <Meter
        fraction={doneCount / all.length}
        tone="good"
        text={`${doneCount} of ${all.length} done`}
      />
      <ol>
        {all.map((step, index) => {
          if (isCompact && step.isDone) return null;
          const style = step === next ? "button primary" : step.isDone ? "button quiet" : "button";
          return (
            <li key={step.title}>
              {step.isDone ? (
                <span class="step is-good" role="img" aria-label="Done">
                  <Icon name="check" />
                </span>
              ) : (
                <span class={step === next ? "step is-info" : "step is-neutral"}>{index + 1}</span>
              )}
              <div class="grow">
                <h3>{step.title}</h3>
                <p class="detail">{step.detail}</p>
              </div>
              {step.to && (
                <a class={style} href={linkTo(step.to)}>
                  {step.label}
                </a>
              )}
              {step.action && (
                <button
                  type="button"
                  class={style}
                  disabled={!!pastRecords.value || !isPermitted(step.action.method)}
                  onClick={step.action.run}
                >
                  {step.label}
                </button>
              )}
            </li>
          );
        })}
      </ol>
    </section>
  );
}
