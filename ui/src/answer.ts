// What a part of the page shows that no record has: the pool is asked for it.

import { useSignal } from "@preact/signals";
import { useEffect } from "preact/hooks";

/**
 * Return the last answer; undefined before the first. It is asked for again whenever one of `inputs` changes, and with `everyMs`
 * so often while somebody looks. A failure changes nothing: the header says that the pool does not answer.
 */
export function useAnswer<Answer>(ask: () => Promise<Answer>, inputs: unknown[], everyMs?: number): Answer | undefined {
  const answer = useSignal<Answer>();
  useEffect(() => {
    // An earlier answer may come after a later one.
    let isWanted = true;
    const read = () => void ask().then((found) => isWanted && (answer.value = found), () => undefined);
    read();
    const timer = everyMs && setInterval(() => document.visibilityState === "visible" && read(), everyMs);
    return () => {
      isWanted = false;
      clearInterval(timer);
    };
  }, inputs);
  return answer.value;
}
