// What a patch run would do on one machine: its packages, its reboot, and the effect on each VM.

import { Checkbox } from "../form";
import { formatBytes, pluralize } from "../model/view";

const VMS_SHOWN_MAX = 200;

type Count = number | string;

/** The result of pool.preview_patch, with the machine's UUID. */
export interface Preview {
  uuid: string;
  name: string;
  disabled: string;
  updates: { package: string; installed: string; available: string; is_security: boolean }[];
  kept_back: string[];
  reboot_reasons: string[];
  pauses_HA: boolean;
  options: Record<string, { error: string; downtime: Count; size: Count }>;
  method: string;
  guests: { name: string; action: string; destination: string; downtime: Count }[];
  outdated: { name: string; destination: string }[];
  obstacles: string[];
}

const METHODS = new Map([
  ["migrate", "Migrate them"],
  ["move", "Move them with their disks"],
  ["suspend", "Suspend them"],
  ["shutdown", "Shut them down"],
]);

const describeDowntime = (seconds: Count) =>
  Number(seconds) > 1 ? `down for about ${Math.round(Number(seconds) / 60)} min` : "no downtime";

function describeGuest({ action, destination, downtime }: Preview["guests"][number]): string {
  const texts = new Map([
    ["stay", "keeps running"],
    ["migrate", `migrates to ${destination} and back`],
    ["move", `moves with its disks to ${destination}, and stays there`],
    ["suspend", `is suspended, ${describeDowntime(downtime)}`],
    ["shutdown", `is shut down and started again, ${describeDowntime(downtime)}`],
  ]);
  return texts.get(action) ?? "cannot leave with these options";
}

export function PatchPreview({
  preview,
  isSelected,
  onSelect,
}: {
  preview: Preview;
  isSelected: boolean;
  onSelect: (isOn: boolean) => void;
}) {
  const { name, disabled, updates, reboot_reasons: reasons } = preview;
  const securityCount = updates.filter((update) => update.is_security).length;
  const summary =
    `${pluralize(updates.length, "update")} (${securityCount} for security), ` +
    (reasons.length > 0 ? "reboot expected" : "no reboot expected");
  return (
    <div>
      <Checkbox
        checked={isSelected}
        disabled={!!disabled}
        onChange={(event) => onSelect(event.currentTarget.checked)}
      >
        {name}: {disabled ? `skipped, because ${disabled}` : summary}
      </Checkbox>
      {isSelected && <Obstacles preview={preview} />}
      {isSelected && <Details preview={preview} />}
    </div>
  );
}

/** Why the run would not start, and the ways in which the host's VMs could leave. */
function Obstacles({ preview: { obstacles, method, options } }: { preview: Preview }) {
  return (
    <>
      {obstacles.map((text, index) => (
        <p key={index} class="problem">
          {text}
        </p>
      ))}
      {!method && (
        <>
          <p class="problem">This host must reboot. Choose above what happens to its VMs:</p>
          <ul>
            {Object.entries(options).map(([key, { error, downtime, size }]) => (
              <li key={key}>
                {METHODS.get(key)}: {error ? `not possible (${error})` : describeDowntime(downtime)}
                {Number(size) > 0 && `, ${formatBytes(Number(size))} to copy`}
              </li>
            ))}
          </ul>
        </>
      )}
    </>
  );
}

function Details({ preview }: { preview: Preview }) {
  const { updates, kept_back: kept, reboot_reasons: reasons, guests, outdated } = preview;
  const stopsGuests = guests.some(({ downtime }) => Number(downtime) > 1);
  return (
    <>
      {reasons.length > 0 && (
        <p class="detail">
          Reboot: {reasons.join("; ")}.{preview.pauses_HA && " HA is paused for the reboot."}
        </p>
      )}
      {updates.length + kept.length > 0 && (
        <details>
          <summary>Packages</summary>
          <ul>
            {updates.map((update, index) => (
              <li key={index}>
                {update.package} {update.is_security && <span class="attention">(security) </span>}
                <span class="detail">
                  {update.installed || "new"} → {update.available}
                </span>
              </li>
            ))}
            {kept.length > 0 && <li>Kept back: {kept.join(", ")}</li>}
          </ul>
        </details>
      )}
      {guests.length > 0 && (
        <details open={stopsGuests}>
          <summary>VMs</summary>
          <ul>
            {guests.slice(0, VMS_SHOWN_MAX).map((guest, index) => (
              <li key={index}>
                {guest.name} {describeGuest(guest)}.
              </li>
            ))}
            {guests.length > VMS_SHOWN_MAX && <li>{guests.length - VMS_SHOWN_MAX} more</li>}
          </ul>
        </details>
      )}
      {outdated.length > 0 && (
        <p class="attention">
          These VMs run an old QEMU: {outdated.map(({ name }) => name).join(", ")}. Those that
          cannot migrate keep it until you stop and start them.
        </p>
      )}
    </>
  );
}
