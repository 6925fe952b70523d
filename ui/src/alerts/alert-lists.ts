// The lists of all alerts and of the active ones. The master decides which alerts are active.

import { computed } from "@preact/signals";
import { records } from "../api/live";
import type { Alert } from "../api/records";
import { SEVERITIES, type Severity } from "../severity";

// Priority 1 is critical. This priority and higher numbers are routine VM lifecycle notices.
const INFORMATION_PRIORITY = 5;

const isAlert = (message: Alert): boolean => message.priority < INFORMATION_PRIORITY;

/** Return an alert's severity: priorities 1 and 2 are critical, 3 is a warning, and the others are information. */
export const severityOf = ({ priority }: Alert): Severity =>
  priority <= 2 ? "critical" : priority <= 3 ? "warning" : "info";

/** The alerts, newest first. The table is in creation order, which a wrong clock does not affect. */
export const allAlerts = computed(() =>
  [...records.message.value.values()].filter(isAlert).reverse(),
);

/** The active alerts: most urgent first, and newest first within a severity. */
export const activeAlerts = computed(() => {
  const active = allAlerts.value.filter((alert) => alert.status === "active");
  return SEVERITIES.flatMap((severity) => active.filter((alert) => severityOf(alert) === severity));
});
