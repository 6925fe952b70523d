// The severities, which differ by icon as well as by colour, and the badge, notice and meter that show them.

import type { ComponentChildren } from "preact";
import { Icon, type IconName } from "./icon";

/** The levels of severity, most urgent first. */
export const SEVERITIES = ["critical", "warning", "info"] as const;
export type Severity = (typeof SEVERITIES)[number];

/** A severity, or "good" for a healthy state. */
export type Tone = Severity | "good";

export const SEVERITY_LABELS: Record<Tone, string> = {
  critical: "Critical",
  warning: "Warning",
  info: "Information",
  good: "OK",
};

export const SeverityIcon = ({ tone }: { tone: Tone }) => (
  <span class={`severity is-${tone}`} role="img" aria-label={SEVERITY_LABELS[tone]}>
    <Icon name={tone} />
  </span>
);

/** A short status label. Critical and warning badges always have an icon. */
export function Badge({
  tone,
  icon,
  title,
  children,
}: {
  tone?: Tone;
  icon?: IconName;
  title?: string;
  children: ComponentChildren;
}) {
  const shown = icon ?? (tone === "critical" || tone === "warning" ? tone : undefined);
  return (
    <span class={`badge is-${tone ?? "neutral"}`} title={title}>
      {shown && <Icon name={shown} />}
      {children}
    </span>
  );
}

/** A message in a tinted box. `action` is a button at its end. */
export function Notice({
  tone,
  role,
  action,
  children,
}: {
  tone: Tone;
  role?: "alert" | "status";
  action?: ComponentChildren;
  children: ComponentChildren;
}) {
  return (
    <div role={role} class={`notice is-${tone}${tone === "critical" ? " problem" : ""}`}>
      <SeverityIcon tone={tone} />
      <p class="grow">{children}</p>
      {action}
    </div>
  );
}

const USAGE_WARNING = 0.85;
const USAGE_CRITICAL = 0.95;

/** Return the severity of a resource of which `fraction` (0 to 1) is used. */
export const usageSeverity = (fraction: number): Severity =>
  fraction >= USAGE_CRITICAL ? "critical" : fraction >= USAGE_WARNING ? "warning" : "info";

export const formatPercent = (fraction: number | undefined): string =>
  fraction === undefined ? "–" : `${Math.round(100 * fraction)} %`;

/** A bar that is filled to `fraction` (0 to 1). By default, its colour warns of high usage. */
export function Bar({
  fraction = 0,
  tone = usageSeverity(fraction),
}: {
  fraction?: number;
  tone?: Tone;
}) {
  return (
    <div class={`bar is-${tone}`}>
      <span style={{ width: `${100 * fraction}%` }} />
    </div>
  );
}

/** A bar followed by `text`, which is the percentage by default. */
export function Meter({
  fraction,
  tone,
  text = formatPercent(fraction),
}: {
  fraction?: number;
  tone?: Tone;
  text?: string;
}) {
  return (
    <div class="meter">
      <Bar fraction={fraction} tone={tone} />
      <span>{text}</span>
    </div>
  );
}
