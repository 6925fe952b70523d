// The stored end of a VM's serial output. The master has converted it to plain text.

import { useSignal } from "@preact/signals";
import { useEffect } from "preact/hooks";
import { permissionError } from "../api/role";
import { reportFailure } from "../api/tasks";
import { call } from "../api/xenapi";
import { LogText } from "../log-text";

export const fetchConsoleLog = (vm: string) => call("VM.get_console_log", vm);

/** Each request is recorded in the audit log, so the text is not refreshed automatically. */
export function ConsoleLog({ vm }: { vm: string }) {
  const text = useSignal<string | null>(null);
  const disabledReason = permissionError("VM.get_console_log");
  const load = () =>
    void reportFailure(
      "Read the console log",
      fetchConsoleLog(vm).then((log) => (text.value = log)),
    );
  useEffect(() => void (disabledReason || load()), [vm]);
  if (disabledReason) return <p>{disabledReason}</p>;
  return (
    <>
      {text.value && <LogText label="Console log" text={text.value} />}
      {text.value === "" && <p class="detail">No host has stored serial output of this VM.</p>}
      <div class="actions">
        <button type="button" onClick={load}>
          Refresh
        </button>
      </div>
    </>
  );
}
