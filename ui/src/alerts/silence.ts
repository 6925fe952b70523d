// Sets the maintenance window of a host or a VM, as `vmpool alert silence` does.

import { Changes } from "../api/changes";
import { permissionError } from "../api/role";
import { showDialog } from "../dialog";
import type { ObjectAction } from "../object-actions";
import { formatMoment } from "../time";
import { lookUp } from "../untrusted";

const KEY = "maintenance-window";
const HOUR_MS = 3_600_000;
const HOURS_MAX = 24 * 366;

type Subject = { ref: string; name_label: string; other_config: Record<string, string> };

const windowOf = (subject: Subject) => lookUp(subject.other_config, KEY)?.split("/") ?? [];

/** Return the end of the current maintenance window as text, or "" if there is none. */
export function silencedUntil(subject: Subject): string {
  const [start, end] = windowOf(subject).map(Date.parse);
  return start! <= Date.now() && Date.now() < end! ? formatMoment(new Date(end!)) : "";
}

export const silenceAction = (kind: "host" | "VM", subject: Subject): ObjectAction => ({
  label: "Silence alerts…",
  icon: "alert",
  blocker: permissionError(`${kind}.set_name_label`),
  run: () => silence(kind, subject),
});

async function silence(kind: "host" | "VM", subject: Subject): Promise<void> {
  const until = silencedUntil(subject);
  await showDialog({
    title: `Silence alerts about ${subject.name_label}`,
    detail:
      "Alerts are still recorded, but no mail or webhook is sent. " +
      (until && `They are silenced until ${until}. Enter 0 to end that now.`),
    confirmLabel: "Save",
    text: { label: "Duration from now (hours)", value: "2", min: 0 },
    run({ text }) {
      // A current window keeps its start, so that the alerts from that period are not sent now.
      const start = until ? windowOf(subject)[0] : new Date().toISOString();
      const end = new Date(Date.now() + Math.min(Number(text), HOURS_MAX) * HOUR_MS).toISOString();
      const [changes, shown] = [new Changes(), lookUp(subject.other_config, KEY)];
      if (until || Number(text))
        changes.setKey(kind, subject.ref, `other_config:${KEY}`, shown, `${start}/${end}`);
      return changes.send();
    },
  });
}
