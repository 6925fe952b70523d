// The Validation view: starts a validation, follows its task, and shows the last report.

import { errorMessageForCode } from "../api/errors";
import { pastRecords, records } from "../api/live";
import type { Task } from "../api/records";
import { isPermitted, permissionError } from "../api/role";
import { callAndReport, isInProgress, methodOf } from "../api/tasks";
import { Card } from "../card";
import { FormDialog } from "../form-dialog";
import { parseTime, pool } from "../model/view";
import { RequirePermission } from "../require-permission";
import { Meter, Notice } from "../severity";
import { TextWithCode } from "../text-with-code";
import { formatMoment } from "../time";
import { LastReport } from "./report";
import { StartForm, VALIDATE } from "./start-form";

export function ValidationView() {
  if (pastRecords.value) return <p>Validation reports are not available in the history.</p>;
  const tasks = [...records.task.value.values()].filter((task) => methodOf(task) === VALIDATE);
  const running = tasks.find(isInProgress);
  const latest = tasks.sort((a, b) => a.finished.localeCompare(b.finished)).at(-1);
  const refusal = permissionError(VALIDATE);
  return (
    <section class="stack validation" aria-label="Validation">
      <div class="toolbar">
        <p>
          A validation tests hosts, storage, migration, networks and high availability with small
          temporary VMs. It does not change other VMs.
        </p>
        <FormDialog label="Start validation" method={VALIDATE} icon="start" isPrimary>
          {(close) => <StartForm onDone={close} />}
        </FormDialog>
      </div>
      {refusal && (
        <Notice tone="info">
          Starting a validation requires the pool-operator role. {refusal}
        </Notice>
      )}
      {running ? <Progress task={running} /> : latest && <Interruption task={latest} />}
      {isPermitted("pool.get_validation") ? (
        <LastReport />
      ) : (
        <p>Users with a scoped role cannot read validation reports.</p>
      )}
    </section>
  );
}

function Progress({ task }: { task: Task }) {
  // Every role may call task.cancel, but only for its own tasks.
  const cancel = (
    <RequirePermission method={VALIDATE}>
      <button
        type="button"
        disabled={!task.allowed_operations.includes("cancel")}
        onClick={() => void callAndReport("Cancel validation", "task.cancel", task.ref)}
      >
        Cancel validation
      </button>
    </RequirePermission>
  );
  return (
    <Card title="Validation in progress" icon="spinner" aside={cancel}>
      <Meter fraction={task.progress} tone="info" />
      <p class="detail" role="status">
        {task.status === "cancelling" ? (
          "Cancelling…"
        ) : (
          <TextWithCode text={task.name_description || "Waiting to start…"} />
        )}
      </p>
    </Card>
  );
}

/** A notice for a validation that ended without a report, so that an earlier report is not taken for its result. */
function Interruption({ task }: { task: Task }) {
  const finished = parseTime(task.finished);
  const reported = new Date(pool.value?.last_validation.at ?? 0);
  if (task.status === "success" || finished < reported) return null;
  const [code = "", ...parameters] = task.error_info;
  const when = formatMoment(finished);
  return task.status === "cancelled" ? (
    <Notice tone="info" role="status">
      The latest validation was cancelled ({when}) and has no report.
    </Notice>
  ) : (
    <Notice tone="critical" role="alert">
      The latest validation ended without a report ({when}).{" "}
      <TextWithCode text={errorMessageForCode(code, parameters)} />
    </Notice>
  );
}
