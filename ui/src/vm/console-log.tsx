// The stored end of a VM's serial output. The master has converted it to plain text.

import { useSignal } from "@preact/signals";
import { useEffect, useRef } from "preact/hooks";
import { permissionError } from "../api/role";
import { reportFailure } from "../api/tasks";
import { call } from "../api/xenapi";

export const fetchConsoleLog = (vm: string) => call<string>("VM.get_console_log", vm);

/** Each request is recorded in the audit log, so the text is not refreshed automatically. */
export function ConsoleLog({ vm }: { vm: string }) {
  const text = useSignal<string | null>(null);
  const frame = useRef<HTMLPreElement>(null);
  const disabledReason = permissionError("VM.get_console_log");
  const load = () =>
    void reportFailure(
      "Read the console log",
      fetchConsoleLog(vm).then((log) => (text.value = log)),
    );
  useEffect(() => void (disabledReason || load()), [vm]);
  useEffect(() => frame.current?.scrollTo(0, frame.current.scrollHeight), [text.value]);
  if (disabledReason) return <p>{disabledReason}</p>;
  return (
    <>
      {text.value && (
        // biome-ignore lint/a11y/noNoninteractiveTabindex: the keyboard must be able to scroll the log
        <pre class="console-log" ref={frame} tabIndex={0} role="region" aria-label="Console log">
          {/* Each text is clipped, so the lines are separate texts. */}
          {text.value.split(/^/m)}
        </pre>
      )}
      {text.value === "" && <p class="detail">No host has stored serial output of this VM.</p>}
      <div class="actions">
        <button type="button" onClick={load}>
          Refresh
        </button>
      </div>
    </>
  );
}
