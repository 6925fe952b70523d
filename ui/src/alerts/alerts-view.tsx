// The Alerts view: the active alerts, most urgent first, and the resolved alerts.

import { LastFailover } from "./last-failover";
import { pastRecords } from "../api/live";
import type { Alert } from "../api/records";
import { isPermitted } from "../api/role";
import { runAndReport, runTask } from "../api/tasks";
import { showDialog } from "../dialog";
import { EmptyState } from "../card";
import { Badge, SEVERITIES, SEVERITY_LABELS } from "../severity";
import { Table, type BulkAction, type Column } from "../table";
import { currentSection, SectionTabs } from "../tabs";
import { formatMoment } from "../time";
import { activeAlerts, allAlerts, severityOf } from "./alert-lists";
import { AlertActions, AlertText, groupAlerts, textOf } from "./alert-rows";
import { RestoreReport } from "./restore-report";
import { query } from "../model/search";
import { formatCount, parseTime } from "../model/view";

/** Alerts with identical text, newest first. They share a row. */
type Group = Alert[];

const severity = ([alert]: Group) => severityOf(alert!);
const time = ([alert]: Group) => parseTime(alert!.timestamp);
const text = ([alert]: Group) => textOf(alert!);

const columnsFor = (isResolved: boolean): Column<Group>[] => [
  { label: "Alert", kind: "prose", value: text, cell: (group) => <AlertText text={text(group)} /> },
  {
    label: "Severity",
    value: (group) => SEVERITIES.indexOf(severity(group)),
    cell: (group) => (
      <Badge tone={isResolved ? undefined : severity(group)} icon={severity(group)}>
        {SEVERITY_LABELS[severity(group)]}
      </Badge>
    ),
  },
  { label: "Count", kind: "numeric", needs: "medium", value: (group) => group.length },
  {
    label: "Last seen",
    kind: "numeric",
    value: (group) => time(group).getTime(),
    cell: (group) => <time dateTime={time(group).toJSON()}>{formatMoment(time(group))}</time>,
  },
];

const BULK_ACTIONS: BulkAction<Group>[] = [
  {
    label: "Dismiss",
    method: "message.destroy_many",
    consequences: "The alerts are deleted. Their causes remain.",
    run: (groups) =>
      runTask(
        "message.destroy_many",
        groups.flat().map(({ ref }) => ref),
      ),
  },
];

export function AlertsView() {
  const isActive = new Set(activeAlerts.value);
  const [active, resolved] = [
    groupAlerts(activeAlerts.value),
    groupAlerts(allAlerts.value.filter((alert) => !isActive.has(alert))),
  ];
  const sections = {
    "": `Active (${formatCount(active.length)})`,
    resolved: `Resolved (${formatCount(resolved.length)})`,
  };
  const isResolved = currentSection(sections) === "resolved";
  return (
    <section class="stack" aria-label="Alerts">
      <RestoreReport />
      <LastFailover />
      <div class="toolbar">
        <SectionTabs sections={sections} />
        <DismissAll />
      </div>
      <Table
        key={isResolved}
        label="Alerts"
        rows={isResolved ? resolved : active}
        columns={columnsFor(isResolved)}
        keyOf={([alert]) => alert!.ref}
        nameOf={text}
        searchText={text}
        actions={(group) => <AlertActions alerts={group} />}
        bulkActions={BULK_ACTIONS}
        empty={
          isResolved ? (
            <EmptyState icon="alert" title="No resolved alerts" />
          ) : (
            <EmptyState icon="alert" title="No active alerts">
              To receive alerts by email or webhook, set up notifications in the Pool view.
            </EmptyState>
          )
        }
      />
    </section>
  );
}

/**
 * A button that dismisses all alerts, including those that are not displayed. It is hidden if there
 * are fewer than two alerts, while the history is shown, and without permission.
 */
/** Not offered during a search, because it would also dismiss the alerts that the search hides. */
function DismissAll() {
  const alerts = allAlerts.value.map((alert) => alert.ref);
  if (alerts.length < 2 || pastRecords.value || !isPermitted("message.destroy_many")) return null;
  if (query.value) return null;

  async function dismiss() {
    const title = "Dismiss all alerts";
    const detail = `All ${formatCount(alerts.length)} alerts are deleted, both active and resolved. Their causes remain.`;
    if (await showDialog({ title, detail, confirmLabel: "Dismiss", isDestructive: true }))
      await runAndReport(title, "message.destroy_many", alerts);
  }

  return (
    <button type="button" onClick={() => void dismiss()}>
      Dismiss all
    </button>
  );
}
