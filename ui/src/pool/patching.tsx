// Patch runs: the dialog that previews the operating system's updates and starts a run, and the run's progress.

import { useSignal } from "@preact/signals";
import { useEffect } from "preact/hooks";
import { errorMessage } from "../api/lazy-errors";
import { pastRecords } from "../api/live";
import { reportFailure } from "../api/tasks";
import { call } from "../api/xenapi";
import { Boundary } from "../boundary";
import { Checkbox, EditForm, type Option, Select } from "../form";
import { FormDialog } from "../form-dialog";
import { pluralize, pool } from "../model/view";
import { RequirePermission } from "../require-permission";
import { Notice } from "../severity";
import { type Preview, PatchPreview } from "./patch-preview";

const GUEST_OPTIONS: Option[] = [
  ["default", "As in the pool's settings"],
  ["migrate", "Stop the run"],
  ["move", "Move them with their disks"],
  ["suspend", "Suspend them"],
  ["shutdown", "Shut them down"],
];

type Guests = "default" | "migrate" | "move" | "suspend" | "shutdown";
type Options = [securityOnly: boolean, guests: Guests, allowOvercommit: boolean];

const currentRun = () => pool.value?.software_update ?? {};

/** The button that opens the dialog. `order` has the machines' names in the order of a run. */
export function PatchButton({ order }: { order: string[] }) {
  const run = currentRun();
  if (run.version || (run.patch === "install" && !run.error)) return null;
  const label = run.error ? "Resume patching" : "Patch machines";
  return (
    <FormDialog label={label} method="pool.patch" isWide>
      {(close) => <PatchForm label={label} order={order} onDone={close} />}
    </FormDialog>
  );
}

/** The current step of a run, or the error that stopped it, with a button that ends the run. */
export function PatchProgress() {
  const { patch, step, error } = currentRun();
  if (patch !== "install") return null;
  const end = () =>
    reportFailure("End the patch run", call("pool.set_software_update", pool.value!.ref, {}));
  return (
    <div class="row wrapping">
      <p class={error ? "problem grow" : "detail grow"} role="status">
        {error ? `The patch run has stopped. ${error}` : `Patching. ${step ?? ""}`}
      </p>
      <RequirePermission method="pool.set_software_update">
        <button type="button" disabled={!!pastRecords.value} onClick={end}>
          End patch run
        </button>
      </RequirePermission>
    </div>
  );
}

async function fetchPreviews(options: Options): Promise<Preview[]> {
  const previews = [];
  for (const uuid of Object.keys(await call("pool.get_patch_status")))
    previews.push({ ...((await call("pool.preview_patch", uuid, ...options)) as Preview), uuid });
  return previews;
}

function PatchForm({
  label,
  order,
  onDone,
}: {
  label: string;
  order: string[];
  onDone: () => void;
}) {
  const run = currentRun();
  const isChecking = run.patch === "check";
  const isSecurityOnly = useSignal(run.security_only === "true");
  const guests = useSignal(run.guests ?? "default");
  const allowsOvercommit = useSignal(run.allow_overcommit === "true");
  // A resumed run keeps its machines.
  const selected = useSignal(run.error ? run.machines?.split(" ") : undefined);
  const previews = useSignal<Preview[]>([]);
  const problem = useSignal("");
  const hasRequestedCheck = useSignal(false);
  const options: Options = [isSecurityOnly.value, guests.value as Guests, allowsOvercommit.value];
  const showProblem = (error: unknown) => (problem.value = errorMessage(error));

  useEffect(() => {
    if (!run.patch)
      call("pool.check_packages", []).then(() => (hasRequestedCheck.value = true), showProblem);
  }, []);
  useEffect(() => {
    let isCurrent = true;
    fetchPreviews(options).then((found) => {
      if (isCurrent) previews.value = found;
    }, showProblem);
    return () => (isCurrent = false);
  }, [isChecking, hasRequestedCheck.value, ...options]);

  const chosen = previews.value.filter(
    ({ uuid, disabled }) => !disabled && (selected.value?.includes(uuid) ?? true),
  );
  const uuids = chosen.map(({ uuid }) => uuid);

  /** Return why the run must not start yet, or "". */
  async function findRefusal(): Promise<string> {
    if (isChecking) return "Wait until the machines have checked for updates.";
    if (previews.value.length === 0)
      return (await fetchPreviews(options)).length > 0 ? "Wait for the preview." : "";
    if (chosen.length === 0) return "Select a machine.";
    // A resumed run checks again, and decides for itself.
    const blocked = chosen.find(({ obstacles, method }) => obstacles.length > 0 || !method);
    return blocked && !run.error ? `${blocked.name} cannot be patched: see its preview.` : "";
  }

  async function start() {
    problem.value = await findRefusal();
    return problem.value ? false : call("pool.patch", uuids, ...options);
  }

  return (
    <EditForm kind="patch" label={label} saveLabel="Start patching" save={start} onDone={onDone}>
      <Checkbox
        name="security_only"
        checked={isSecurityOnly.value}
        onChange={(event) => (isSecurityOnly.value = event.currentTarget.checked)}
      >
        Only security updates
      </Checkbox>
      <Checkbox
        name="allow_overcommit"
        checked={allowsOvercommit.value}
        onChange={(event) => (allowsOvercommit.value = event.currentTarget.checked)}
      >
        Reboot hosts even if that breaks the failover plan
      </Checkbox>
      <Select
        label="If a host must reboot, and not all its VMs can migrate"
        name="guests"
        isWide
        options={GUEST_OPTIONS}
        initial={guests.value}
        onPick={(value) => (guests.value = value)}
      />
      <div class="wide">
        <p role="status" class="detail">
          {isChecking
            ? "Checking for updates. This can take two minutes."
            : `${pluralize(chosen.length, "machine")} will be patched one at a time, in this order.`}
        </p>
        {previews.value
          .toSorted((a, b) => order.indexOf(a.name) - order.indexOf(b.name))
          .map((preview) => (
            <Boundary key={preview.uuid}>
              <PatchPreview
                preview={preview}
                isSelected={uuids.includes(preview.uuid)}
                onSelect={(isOn) =>
                  (selected.value = isOn
                    ? [...uuids, preview.uuid]
                    : uuids.filter((uuid) => uuid !== preview.uuid))
                }
              />
            </Boundary>
          ))}
        {problem.value && (
          <Notice role="alert" tone="critical">
            {problem}
          </Notice>
        )}
      </div>
    </EditForm>
  );
}
