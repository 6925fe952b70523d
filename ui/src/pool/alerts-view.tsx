// The Alerts view: the active alerts, most urgent first, followed by the resolved alerts in a collapsed section.

import "../main"; // see lazy.tsx
import { pastRecords } from "../api/live";
import type { Alert } from "../api/records";
import { isPermitted } from "../api/role";
import { runAndReport } from "../api/tasks";
import { EmptyState } from "../card";
import { activeAlerts, allAlerts } from "./alert-state";
import { AlertRow, groupAlerts, textOf } from "./alerts";
import { matchesSearch } from "./search";

const SHOWN_MAX = 50;

export function AlertsView() {
  const active = new Set(activeAlerts.value);
  const resolved = allAlerts.value.filter((alert) => !active.has(alert));
  return (
    <>
      <div class="toolbar">
        <p>Problems and important events, most urgent first.</p>
        <DismissAll />
      </div>
      <section class="card" aria-label="Alerts">
        {active.size === 0 ? <EmptyState icon="alert" title="No active alerts">To receive alerts by email or webhook, set up notifications in the Pool view.</EmptyState> : <AlertList of={activeAlerts.value} />}
        {resolved.length > 0 && (
          <details>
            <summary class="detail">Resolved: {resolved.length}</summary>
            <AlertList of={resolved} isResolved />
          </details>
        )}
      </section>
    </>
  );
}

/** The alerts that match the search. Those with identical text share a row, and at most SHOWN_MAX rows are shown. */
function AlertList({ of, isResolved }: { of: Alert[]; isResolved?: boolean }) {
  const groups = groupAlerts(of.filter((alert) => matchesSearch(textOf(alert))));
  if (groups.length === 0) return <p class="detail">No alert matches the search.</p>;
  return (
    <>
      <ul class="messages">{groups.slice(0, SHOWN_MAX).map((alerts) => <AlertRow key={alerts[0]!.ref} alerts={alerts} isResolved={isResolved} />)}</ul>
      {groups.length > SHOWN_MAX && <p class="detail">{groups.length - SHOWN_MAX} more alerts are not shown. Use the search to find them.</p>}
    </>
  );
}

/**
 * A button that dismisses all alerts, including those that are not displayed. It is hidden if there
 * are fewer than two alerts, while the history is shown, and without permission.
 */
function DismissAll() {
  const alerts = allAlerts.value.map((alert) => alert.ref);
  if (alerts.length < 2 || pastRecords.value || !isPermitted("message.destroy_many")) return null;
  return <button onClick={() => void runAndReport("Dismiss all alerts", "message.destroy_many", alerts)}>Dismiss all {alerts.length}</button>;
}
