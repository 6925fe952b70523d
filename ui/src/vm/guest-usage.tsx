// The memory and file system usage inside a running guest, from its host's latest sample.

import { Fragment } from "preact";
import type { Vm } from "../api/records";
import { call } from "../api/xenapi";
import { formatBytes } from "../model/view";
import { useQuery } from "../use-query";

const POLL_INTERVAL_MS = 5_000;
/** The mount point follows these prefixes in the names of data sources. */
const USED_PREFIX = "fs_used_";
const SIZE_PREFIX = "fs_size_";

/** Return the VM's latest metrics by name. The map is empty if its host does not respond. */
async function fetchLatest(vm: Vm): Promise<Map<string, number>> {
  const sources = await (
    call("VM.get_data_sources", vm.ref) as Promise<{ name_label: string; value: number }[]>
  ).catch(() => []);
  return new Map(sources.map(({ name_label, value }) => [name_label, value]));
}

export function GuestUsage({ vm }: { vm: Vm }) {
  const latest = useQuery(() => fetchLatest(vm), [vm.ref], POLL_INTERVAL_MS);
  if (!latest) return null;
  const mountPoints = [...latest.keys()]
    .filter((name) => name.startsWith(USED_PREFIX))
    .map((name) => name.slice(USED_PREFIX.length))
    .sort();
  const memory = latest.get("memory_used");
  return (
    <section aria-label="Guest usage">
      <h3>Guest usage</h3>
      <dl class="meters guest-usage">
        <dt>Memory</dt>
        {memory === undefined ? (
          <dd class="unknown">unknown (no data from the balloon driver)</dd>
        ) : (
          <Meter used={memory} size={latest.get("memory") ?? vm.memory_static_max} />
        )}
        {mountPoints.map((name) => (
          <Fragment key={name}>
            <dt>{name}</dt>
            <Meter
              used={latest.get(USED_PREFIX + name)!}
              size={latest.get(SIZE_PREFIX + name) ?? 0}
            />
          </Fragment>
        ))}
        {mountPoints.length === 0 && (
          <>
            <dt>File systems</dt>
            <dd class="unknown">unknown (no data from the guest agent)</dd>
          </>
        )}
      </dl>
    </section>
  );
}

function Meter({ used, size }: { used: number; size: number }) {
  // Rounded up, as by `df`.
  const percent = Math.min(100, Math.ceil((100 * used) / (size || 1)));
  return (
    <>
      <dd class="bar">
        <span style={{ width: `${percent}%` }} />
      </dd>
      <dd>
        {formatBytes(used)} of {formatBytes(size)} ({percent} %)
      </dd>
    </>
  );
}
