// The pending package updates of a host, and whether it needs a reboot.

import { formatCount, parseTime, pluralize } from "../model/view";
import { PropertyList } from "../panel";
import { formatMoment } from "../time";

/** Older package lists may lack security updates. */
const LISTS_AGE_MAX_MS = 7 * 86_400_000;

/** The result of host.get_package_status. */
export interface PackageStatus {
  updates: { package: string; installed: string; available: string; is_security: boolean }[];
  update_count: number | string;
  lists_downloaded: string;
  reboot_reasons: string[];
  error: string;
}

export function Updates({ status }: { status: PackageStatus }) {
  const { updates, reboot_reasons: reasons, error } = status;
  const count = Number(status.update_count);
  const downloaded = parseTime(status.lists_downloaded);
  const hasLists = downloaded.getTime() > 0;
  const areListsOld = Date.now() - downloaded.getTime() > LISTS_AGE_MAX_MS;
  const securityCount = updates.filter((update) => update.is_security).length;
  const properties = {
    Reboot: reasons.length ? (
      <span class="attention">Required: {reasons.join("; ")}</span>
    ) : (
      "Not required"
    ),
    "Pending updates": error ? (
      <span class="problem">Unknown: {error}</span>
    ) : count ? (
      <span class={securityCount ? "attention" : undefined}>
        {pluralize(count, "package")}
        {securityCount > 0 && `, including ${pluralize(securityCount, "security update")}`}
      </span>
    ) : areListsOld ? (
      "Unknown"
    ) : (
      "None"
    ),
    "Package lists": !error && (
      <>
        {hasLists ? `Downloaded on ${formatMoment(downloaded)}` : "Never downloaded"}
        {areListsOld && (
          <div class="attention">
            Newer updates may exist. Run <code>apt-get update</code> on the host.
          </div>
        )}
      </>
    ),
  };
  return (
    <>
      <PropertyList properties={properties} />
      {count > 0 && (
        <details>
          <summary>Packages</summary>
          <ul>
            {updates.map((update, index) => (
              <li key={index}>
                {update.package} {update.is_security && <span class="attention">(security) </span>}
                <span class="detail">
                  {update.installed} → {update.available}
                </span>
              </li>
            ))}
            {count > updates.length && <li>{formatCount(count - updates.length)} more</li>}
          </ul>
        </details>
      )}
    </>
  );
}
