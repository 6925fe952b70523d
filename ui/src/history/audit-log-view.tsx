// The Audit log view: its filters, which are part of the URL, its exports, and the verification of the log.

import { useSignal } from "@preact/signals";
import { isPermitted, userName } from "../api/role";
import { reportFailure, showNotice } from "../api/tasks";
import { call } from "../api/xenapi";
import { downloadText } from "../download";
import { Checkbox, Options, type Option } from "../form";
import { query } from "../model/search";
import { route, updateRoute } from "../model/view";
import { DateField } from "../pickers";
import { Badge } from "../severity";
import { formatMoment } from "../time";
import { useQuery } from "../use-query";
import { AuditTable, CATEGORIES } from "./audit-table";
import type { Filter } from "./log";
import { searchAll, toCsv, toJsonLines } from "./search";

const STATUS_INTERVAL_MS = 3_000;
const EXPORTS = [
  ["Export CSV", "csv", "text/csv", toCsv],
  ["Export JSON Lines", "jsonl", "application/jsonl", toJsonLines],
] as const;
const OUTCOMES = {
  success: "Success",
  failure: "Failure",
  denied: "Denied",
  requested: "Requested",
};

/** Return the event log filter for a whole day (YYYY-MM-DD, in local time). Any other text does not restrict the events. */
function dayFilter(day: string): Filter {
  const [start, end] = [new Date(`${day}T00:00`), new Date(`${day}T23:59:59.999`)]; // local time, not UTC
  return Number.isNaN(start.getTime())
    ? {}
    : { since: start.toISOString(), until: end.toISOString() };
}

type LogStatus = { verified_at: string; problem: string; is_verifying: string; users: string };

export function Activity() {
  const { actor = "", day = "", category = "", outcome = "", object = "", routine } = route.value;
  const requests = useSignal(0);
  const status = useQuery(
    async () =>
      isPermitted("event.get_log_status")
        ? ((await call("event.get_log_status")) as LogStatus)
        : undefined,
    [requests.value],
    STATUS_INTERVAL_MS,
  );
  // The users come from the event log, because deleted users and those of the password files are no subjects of the pool.
  const user = actor.replace(/^user:/, "");
  const users = [...new Set([user, userName.value, ...(status?.users.split("\n") ?? [])])];
  const filter: Filter = {
    ...{ search: query.value, object, user, category, outcome },
    ...dayFilter(day),
    routine: String(!!routine),
  };
  const verify = async () => {
    await call("event.verify_log");
    requests.value += 1;
  };
  return (
    <section class="stack" aria-label="Audit log">
      <div class="toolbar filters">
        <input
          type="search"
          aria-label="Filter by object"
          placeholder="Object name or UUID"
          value={object}
          onInput={(event) => updateRoute({ object: event.currentTarget.value })}
        />
        <FilterSelect
          parameter="actor"
          label="user"
          options={[
            ["", "All users"],
            ...users
              .filter(Boolean)
              .sort()
              .map((name): Option => [`user:${name}`, name]),
          ]}
        />
        <FilterSelect
          parameter="category"
          label="category"
          options={[["", "All categories"], ...Object.entries(CATEGORIES)]}
        />
        <FilterSelect
          parameter="outcome"
          label="outcome"
          options={[["", "All outcomes"], ...Object.entries(OUTCOMES)]}
        />
        <DateField label="Filter by date" value={day} onPick={(day) => updateRoute({ day })} />
        <Checkbox checked={!!routine} onChange={() => updateRoute({ routine: routine ? "" : "1" })}>
          List routine work
        </Checkbox>
      </div>
      <div class="toolbar filters">
        {EXPORTS.map((format) => (
          <ExportButton key={format[0]} format={format} filter={filter} />
        ))}
        {isPermitted("event.verify_log") && (
          <button
            type="button"
            disabled={status?.is_verifying !== "false"}
            onClick={() => void reportFailure("Verify log", verify())}
          >
            Verify log
          </button>
        )}
        {status && <Verification {...status} />}
      </div>
      <AuditTable filter={filter} />
    </section>
  );
}

function Verification({ verified_at, problem, is_verifying }: LogStatus) {
  const time = verified_at && formatMoment(new Date(verified_at));
  return (
    <span role="status" class="detail">
      {is_verifying === "true" ? (
        "Verifying the log…"
      ) : problem ? (
        <>
          <Badge tone="critical">Verification failed</Badge> {time}: {problem}
        </>
      ) : time ? (
        `The log was intact at ${time}.`
      ) : (
        "The leader has not verified the log yet."
      )}
    </span>
  );
}

function ExportButton({ format, filter }: { format: (typeof EXPORTS)[number]; filter: Filter }) {
  const [label, extension, type, encode] = format;
  const isBusy = useSignal(false);
  async function run(): Promise<void> {
    isBusy.value = true;
    const [events, isComplete] = await searchAll(filter).finally(() => (isBusy.value = false));
    const name = `vmpool-audit${isComplete ? "" : "-partial"}.${extension}`;
    downloadText(name, encode(events), type);
    if (!isComplete)
      showNotice(label, "The file has only the newest entries. Use `vmpool log export` for all.");
  }
  return (
    <button type="button" disabled={isBusy.value} onClick={() => void reportFailure(label, run())}>
      {label}
    </button>
  );
}

function FilterSelect({
  parameter,
  label,
  options,
}: {
  parameter: "actor" | "category" | "outcome";
  label: string;
  options: Option[];
}) {
  return (
    <select
      aria-label={`Filter by ${label}`}
      value={route.value[parameter] ?? ""}
      onChange={(event) => updateRoute({ [parameter]: event.currentTarget.value })}
    >
      <Options of={options} />
    </select>
  );
}
