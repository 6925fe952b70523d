// The rows of alert lists: the severity, a short text, and the remedy.

import type { ComponentChildren } from "preact";
import { pastRecords } from "../api/live";
import type { Alert } from "../api/records";
import { isPermitted, permissionError } from "../api/role";
import { runAndReport } from "../api/tasks";
import { IconButton } from "../icon";
import { SeverityIcon, type Tone } from "../severity";
import { TextWithCode } from "../text-with-code";
import { formatInstant, formatTimeOrDate } from "../time";
import { severityOf } from "./alert-lists";
import { remedyFor, type Remedy } from "./alert-links";
import { formatCount, parseTime } from "../model/view";
import { DocsLink } from "../navigation/docs-link";
import { clip } from "../untrusted";

const SUMMARY_LENGTH_MAX = 400;

export const textOf = (alert: Alert): string => alert.body || alert.name;

/** Group alerts with the same text. The groups keep the order of their first alerts. */
export const groupAlerts = (alerts: Alert[]): Alert[][] => [
  ...Map.groupBy(alerts, textOf).values(),
];

/** A row of a list of problems. `actions` are shown at its end. */
export function ProblemRow({
  tone,
  actions,
  children,
}: {
  tone: Tone;
  actions: ComponentChildren;
  children: ComponentChildren;
}) {
  return (
    <li>
      <SeverityIcon tone={tone} />
      <div class="grow">{children}</div>
      <div class="actions">{actions}</div>
    </li>
  );
}

/** The first sentence of an alert, which says what happened. The advice and commands that follow it are collapsed. */
export function AlertText({ text, count = 1 }: { text: string; count?: number }) {
  const [, sentence = text, advice] = /^(.+?\.)\s+([A-Z`].*)$/s.exec(text) ?? [];
  const summary = clip(sentence, SUMMARY_LENGTH_MAX);
  const rest = sentence.length > SUMMARY_LENGTH_MAX ? text : advice;
  const line = (
    <>
      <TextWithCode text={summary} />
      {count > 1 && <span class="detail"> {formatCount(count)} times</span>}
    </>
  );
  if (!rest) return line;
  return (
    <details class="alert-text">
      <summary>
        {line} <span class="detail">Details</span>
      </summary>
      <p class="detail">
        <TextWithCode text={rest} />
      </p>
    </details>
  );
}

/** One row for a group of identical alerts, which are given newest first. */
export function AlertRow({ alerts }: { alerts: Alert[] }) {
  const alert = alerts[0]!;
  const time = parseTime(alert.timestamp);
  const actions = (
    <>
      <time dateTime={time.toJSON()} title={formatInstant(time)}>
        {formatTimeOrDate(time)}
      </time>
      <AlertActions alerts={alerts} />
    </>
  );
  return (
    <ProblemRow tone={severityOf(alert)} actions={actions}>
      <AlertText text={textOf(alert)} count={alerts.length} />
    </ProblemRow>
  );
}

/**
 * The remedy and the documentation for a group of identical alerts and, with permission, a button
 * that dismisses them. The history has none of these.
 */
export function AlertActions({ alerts }: { alerts: Alert[] }) {
  if (pastRecords.value) return null;
  const dismiss = () =>
    void runAndReport(
      "Dismiss",
      "message.destroy_many",
      alerts.map(({ ref }) => ref),
    );
  return (
    <>
      <RemedyButton {...remedyFor(alerts[0]!)} />
      <AlertDocsLink name={alerts[0]!.name} />
      {isPermitted("message.destroy_many") && (
        <IconButton
          icon="close"
          label={`Dismiss: ${textOf(alerts[0]!)}`}
          title="Dismiss"
          onClick={dismiss}
        />
      )}
    </>
  );
}

/** A link to an alert's entry in the reference. For a name that a client has chosen, it leads to the top of that page. */
export const AlertDocsLink = ({ name }: { name: string }) => (
  <DocsLink
    page={`reference/alerts.md#${encodeURIComponent(name)}`}
    label="Documentation of this alert"
  />
);

export function RemedyButton({ label, to, action, method }: Remedy) {
  return action ? (
    <button
      type="button"
      disabled={method && !isPermitted(method)}
      title={method && permissionError(method)}
      onClick={action}
    >
      {label}
    </button>
  ) : (
    <a class="button" href={to}>
      {label}
    </a>
  );
}
