// The dashboard: whether the pool is healthy, what needs attention, its capacity, and how its VMs are protected.

import { useFaultTolerance } from "../pool/fault-tolerance";
import { useSignal } from "@preact/signals";
import { useEffect } from "preact/hooks";
import { pastRecords, watchDetails } from "../api/live";
import type { Master } from "../api/records";
import { isScoped } from "../api/role";
import { call } from "../api/xenapi";
import { lazy } from "../lazy";
import { guests } from "../model/view";
import { useQuery } from "../use-query";
import { Capacity } from "./capacity";
import { Status } from "./status";
import { Boundary } from "../boundary";

const Cards = lazy(async () => (await import("./cards")).Cards);
const LastFailover = lazy(async () => (await import("../alerts/last-failover")).LastFailover);
const Checklist = lazy(async () => (await import("./checklist")).Checklist);

const POLL_INTERVAL_MS = 10_000;

const IDLE_TIMEOUT_MS = 500;

/** Return false until the browser has shown the component and handled the pending input. */
function useIdle(): boolean {
  const isIdle = useSignal(false);
  useEffect(() => {
    const set = () => (isIdle.value = true);
    if ("requestIdleCallback" in globalThis) requestIdleCallback(set, { timeout: IDLE_TIMEOUT_MS });
    else setTimeout(set); // Safari
  }, []);
  return isIdle.value;
}

/** The status and the tiles come first. The trends and cards need further code and records, and must not delay input. */
export function Dashboard() {
  const polled = useQuery(
    () => call("pool.get_masters") as Promise<Record<string, Master>>,
    [],
    POLL_INTERVAL_MS,
  );
  const masters = pastRecords.value ? {} : (polled ?? {});
  // The checklist stays on top while its validation runs temporary VMs.
  const hasVms = guests.value.some((vm) => vm.job.purpose !== "validation");
  const isNew = !hasVms && !pastRecords.value && !isScoped.value;
  const tolerance = useFaultTolerance();
  const isIdle = useIdle();
  useEffect(() => void (isIdle && watchDetails()), [isIdle]);
  return (
    <>
      <Boundary>
        <Status masters={masters} tolerance={tolerance} />
      </Boundary>
      {isIdle && (
        <Boundary>
          <LastFailover />
        </Boundary>
      )}
      {isNew && (
        <Boundary>
          <Checklist />
        </Boundary>
      )}
      <Boundary>
        <Capacity tolerance={tolerance} hasTrends={isIdle && !pastRecords.value} />
      </Boundary>
      {!isNew && isIdle && (
        <>
          <Boundary>
            <Checklist isCompact />
          </Boundary>
          <Cards tolerance={tolerance} />
        </>
      )}
    </>
  );
}
