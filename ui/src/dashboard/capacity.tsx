// The tiles for hosts and quorum, CPU, memory and storage.

import type { ComponentChildren } from "preact";
import { records } from "../api/live";
import type { FaultTolerance } from "../api/records";
import { Icon, type IconName } from "../icon";
import { lazy } from "../lazy";
import { cpuUsage, loadOf, sum } from "../model/load";
import {
  formatBytes,
  hasFailed,
  type HostView,
  hosts,
  isJoining,
  pluralize,
  degradedSuffix,
} from "../model/view";
import { Bar, formatPercent, SeverityIcon, usageSeverity } from "../severity";

const HostTrend = lazy(async () => (await import("./trends")).HostTrend);
const StorageTrend = lazy(async () => (await import("./trends")).StorageTrend);

export function Capacity({
  tolerance,
  hasTrends,
}: {
  tolerance?: FaultTolerance;
  hasTrends: boolean;
}) {
  const live = hosts.value.filter((host) => host.live);
  const available = live.filter((host) => !host.is_unresponsive);
  const toneOf = (host: HostView) =>
    available.includes(host) && !host.isDegraded
      ? "good"
      : hasFailed(host)
        ? "critical"
        : isJoining(host)
          ? "info"
          : "warning";
  const [used, total] = [
    sum(live.map((host) => host.memoryUsed)),
    sum(live.map((host) => host.memoryTotal)),
  ];
  const srs = [...records.sr.value.values()].filter(
    (sr) => sr.content_type !== "iso" && sr.physical_size > 0,
  );
  const [stored, size] = [
    sum(srs.map((sr) => sr.physical_utilisation)),
    sum(srs.map((sr) => sr.physical_size)),
  ];
  const cpu = cpuUsage(loadOf);
  return (
    <div class="tiles">
      <Tile
        title="Availability"
        icon="host"
        figure={available.length}
        unit={`of ${pluralize(hosts.value.length, "host")}${degradedSuffix.value}`}
        detail={describeQuorum(tolerance)}
      >
        <div class="bar">
          {hosts.value.map((host) => (
            <span key={host.ref} class={`grow is-${toneOf(host)}`} />
          ))}
        </div>
      </Tile>
      <Tile
        title="CPU"
        icon="cpu"
        usage={cpu}
        unit="in use"
        detail={pluralize(sum(live.map((host) => Number(host.cpu_info.cpu_count ?? 0))), "CPU")}
      >
        {hasTrends ? <HostTrend of="CPU" current={cpu} /> : <Bar fraction={cpu} />}
      </Tile>
      <Tile
        title="Memory"
        icon="memory"
        usage={total ? used / total : undefined}
        unit="allocated"
        detail={`${formatBytes(used)} of ${formatBytes(total)}`}
      >
        {hasTrends ? (
          <HostTrend of="Memory" current={used / (total || 1)} />
        ) : (
          <Bar fraction={used / (total || 1)} />
        )}
      </Tile>
      <Tile
        title="Storage"
        icon="storage"
        usage={size ? stored / size : undefined}
        unit="in use"
        detail={size ? `${formatBytes(stored)} of ${formatBytes(size)}` : ""}
      >
        {hasTrends ? (
          <StorageTrend srs={srs} current={stored / (size || 1)} />
        ) : (
          <Bar fraction={stored / (size || 1)} />
        )}
      </Tile>
    </div>
  );
}

function describeQuorum({ masters, working_masters }: Partial<FaultTolerance> = {}): string {
  if (!masters) return "";
  return masters === "1"
    ? "Quorum: 1 master, no redundancy"
    : `Quorum: ${working_masters} of ${masters} masters`;
}

/** A tile shows a `figure`, or a `usage` from 0 to 1, which gets a severity icon if it is high. */
function Tile({
  title,
  icon,
  usage,
  figure = formatPercent(usage),
  unit,
  detail,
  children,
}: {
  title: string;
  icon: IconName;
  usage?: number;
  figure?: string | number;
  unit: string;
  detail: string;
  children: ComponentChildren;
}) {
  const severity = usageSeverity(usage ?? 0);
  return (
    <section class="card tile" aria-label={title}>
      <h2>
        <Icon name={icon} />
        {title}
        {severity !== "info" && <SeverityIcon tone={severity} />}
      </h2>
      <p class="figure">
        {figure} <small>{unit}</small>
      </p>
      <p class="detail">{detail || "\u00a0"}</p>
      <div class="trend">{children}</div>
    </section>
  );
}
