// A hook that queries the pool for data that is not part of any record.

import { useSignal } from "@preact/signals";
import { useEffect } from "preact/hooks";

/**
 * Return the latest result of `query`, or undefined until the first one arrives.
 *
 * The query is repeated whenever one of `inputs` changes and, if `intervalMs` is given, at that
 * interval while the browser tab is visible. Errors are ignored, because the header already reports
 * a lost connection. The previous result is returned until a new one arrives, even after `inputs`
 * have changed.
 */
export function useQuery<Result>(
  query: () => Promise<Result>,
  inputs: unknown[],
  intervalMs?: number,
): Result | undefined {
  const result = useSignal<Result>();
  useEffect(() => {
    // Responses can arrive out of order, so results for outdated inputs are discarded.
    let isCurrent = true;
    const refresh = () =>
      void query().then(
        (response) => {
          if (isCurrent) result.value = response;
        },
        () => undefined,
      );
    refresh();
    const timer =
      intervalMs &&
      setInterval(() => document.visibilityState === "visible" && refresh(), intervalMs);
    return () => {
      isCurrent = false;
      clearInterval(timer);
    };
  }, inputs);
  return result.value;
}
