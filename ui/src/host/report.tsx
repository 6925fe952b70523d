// A section with something that a host's machine reports on request
// (docs/design/monitoring.md#reports-of-hosts).

import { useSignal } from "@preact/signals";
import type { ComponentChildren } from "preact";
import { errorMessage } from "../api/errors";
import { pastRecords } from "../api/live";
import { isPermitted } from "../api/role";
import { ApiError } from "../api/xenapi";
import { Icon } from "../icon";
import type { HostView } from "../model/view";
import { TextWithCode } from "../text-with-code";
import { useQuery } from "../use-query";

/** Return why a host's reports cannot be requested, or "" if they can. */
export function whyNoReports(host: HostView): string {
  if (pastRecords.value) return "They are not part of the pool's history.";
  if (!isPermitted("host.get_findings")) return "They require the pool-admin role.";
  return host.live ? "" : `${host.name_label} is not available. Log in to its machine instead.`;
}

interface Props<Result> {
  title: string;
  host: HostView;
  fetch: () => Promise<Result>;
  /** The value on which the result depends, apart from the host. */
  input?: string;
  controls?: ComponentChildren;
  children: (result: Result) => ComponentChildren;
}

/** Each request starts a process on the host, so the result is not refreshed automatically. */
export function HostReport<Result>({
  title,
  host,
  fetch,
  input,
  controls,
  children,
}: Props<Result>) {
  const attempt = useSignal(0);
  const key = [host.ref, attempt.value, input].join(" ");
  const response = useQuery<{ key: string; result?: Result; problem?: string }>(
    () =>
      fetch().then(
        (result) => ({ key, result }),
        (error) => ({ key, problem: describe(error) }),
      ),
    [key],
  );
  const current = response?.key === key ? response : undefined;
  return (
    <section aria-label={`${title} for ${host.name_label}`}>
      <div class="section-heading">
        <h3>{title}</h3>
        {controls}
        <button type="button" disabled={!current} onClick={() => attempt.value++}>
          <Icon name="reboot" />
          Refresh
        </button>
      </div>
      {!current && (
        <p role="status" class="row detail">
          <Icon name="spinner" />
          Waiting for {host.name_label}…
        </p>
      )}
      {current?.problem && (
        <p class="problem">
          <TextWithCode text={current.problem} />
        </p>
      )}
      {current?.result !== undefined && children(current.result)}
    </section>
  );
}

const describe = (error: unknown) =>
  error instanceof ApiError && error.code === "OPERATION_NOT_ALLOWED"
    ? `${error.parameters[0]}.`
    : errorMessage(error);
