// A VM's graphical or serial console. The viewers are loaded on demand.

import { useSignal } from "@preact/signals";
import { useEffect, useMemo, useRef } from "preact/hooks";
import { pastRecords, records } from "../api/live";
import type { Console as ConsoleRecord, Vm } from "../api/records";
import { permissionError } from "../api/role";
import { currentSession, server } from "../api/xenapi";
import { EmptyState } from "../card";
import { registerPreload } from "../lazy";
import { ConsoleLog, fetchConsoleLog } from "./console-log";
import { Drive } from "./drive";
import { Paste } from "./paste";
import type { OpenViewer, Viewer } from "./viewer";
import { lookUp } from "../untrusted";

/** "refused" means that the connection closed before it was established. */
const STATES = {
  connecting: "Connecting…",
  open: "",
  refused: "The console is not responding.",
  ended: "Disconnected.",
};

const KINDS: Record<
  ConsoleRecord["protocol"],
  { label: string; load: () => Promise<{ open: OpenViewer }> }
> = {
  rfb: { label: "Graphical", load: registerPreload(() => import("./screen")) },
  vt100: { label: "Serial", load: registerPreload(() => import("./terminal")) },
};

/** The console log as a tab of its own, to which crash alerts link. */
export const ConsoleLogTab = ({ vm }: { vm: Vm }) =>
  pastRecords.value ? (
    <p>The console log is not available in the history.</p>
  ) : (
    <ConsoleLog key={vm.ref} vm={vm.ref} />
  );

export function Console({ vm }: { vm: Vm }) {
  // A host console shows only text.
  const preferred = useSignal<ConsoleRecord["protocol"]>(vm.is_control_domain ? "vt100" : "rfb");
  const consoles = vm.consoles.flatMap((ref) => records.console.value.get(ref) ?? []);
  const drives = vm.VBDs.flatMap((ref) => records.vbd.value.get(ref) ?? []).filter(
    (vbd) => vbd.type === "CD",
  );
  const shown = consoles.find((console) => console.protocol === preferred.value) ?? consoles[0];
  if (pastRecords.value) return <p>Consoles are not available in the history.</p>;
  const disabledReason = permissionError("http/connect_console");
  if (disabledReason) return <p>{disabledReason}</p>;
  if (!shown)
    return (
      <EmptyState icon="console" title="No console">
        The console is available only while the VM is running.
      </EmptyState>
    );
  return (
    <>
      {consoles.length > 1 && (
        <div class="segments" role="group" aria-label="Console type">
          {consoles.map(({ protocol }) => (
            <button
              type="button"
              key={protocol}
              aria-pressed={protocol === shown.protocol}
              onClick={() => (preferred.value = protocol)}
            >
              {KINDS[protocol].label}
            </button>
          ))}
        </div>
      )}
      {/* A migrated VM has new console objects. The key makes the component reconnect. */}
      <Connection key={shown.ref} console={shown} vm={vm} />
      <ul class="devices">
        {drives.map((vbd) => (
          <Drive key={vbd.ref} vbd={vbd} />
        ))}
      </ul>
    </>
  );
}

/**
 * For a Ctrl or Alt event, return whether the other of the two keys is down. Browsers disagree about the modifier state
 * of the event's own key.
 */
const isOtherModifierDown = ({ key, ctrlKey, altKey }: KeyboardEvent) =>
  lookUp({ Control: altKey, Alt: ctrlKey }, key);

/**
 * Return key handlers that call `release` when Ctrl+Alt is pressed alone. The guest receives all other keys, including
 * Tab.
 */
function releaseKeyHandlers(release: () => void) {
  let isReleasing = false;
  return {
    onKeyDownCapture: (event: KeyboardEvent) => {
      isReleasing = isOtherModifierDown(event) === true;
    },
    onKeyUpCapture(event: KeyboardEvent) {
      // After the guest has received the key release.
      if (isReleasing && isOtherModifierDown(event) === false) setTimeout(release);
    },
  };
}

function Connection({ console, vm }: { console: ConsoleRecord; vm: Vm }) {
  const frame = useRef<HTMLDivElement>(null);
  const viewer = useSignal<Viewer | null>(null);
  const buttons = useRef<HTMLDivElement>(null);
  const state = useSignal<keyof typeof STATES>("connecting");
  const keys = useMemo(
    () => releaseKeyHandlers(() => buttons.current?.querySelector("button")?.focus()),
    [],
  );

  async function connect() {
    // The master that serves the web UI may have just failed.
    const viewerModule = await KINDS[console.protocol].load().catch(() => undefined);
    const hasLog = viewerModule && console.protocol === "vt100" && !vm.is_control_domain;
    const earlierOutput = hasLog ? await fetchConsoleLog(vm.ref).catch(() => "") : "";
    if (!viewerModule) {
      state.value = "refused";
      return;
    }
    const address = `${server.peek().replace("http", "ws")}/console`;
    const parameters = new URLSearchParams({
      ref: console.ref,
      session_id: await currentSession(),
    });
    if (!frame.current) return; // the user has left the console
    state.value = "connecting";
    viewer.value = viewerModule.open(frame.current, `${address}?${parameters}`, (newState) => {
      state.value = newState === "ended" && state.peek() === "connecting" ? "refused" : newState;
    });
    viewer.value.showText?.(earlierOutput);
    viewer.value.focus();
  }

  useEffect(() => {
    void connect();
    return () => viewer.peek()?.close();
  }, []);

  return (
    <>
      <div class="console" ref={frame} {...keys} />
      <div class="actions" ref={buttons}>
        {STATES[state.value] && (
          <span role="status" class="detail">
            {STATES[state.value]}
          </span>
        )}
        {(state.value === "refused" || state.value === "ended") && (
          <button
            type="button"
            class="primary"
            onClick={() => {
              viewer.value?.close();
              void connect();
            }}
          >
            Reconnect
          </button>
        )}
        {viewer.value?.sendCtrlAltDel && (
          <button type="button" onClick={() => viewer.value?.sendCtrlAltDel?.()}>
            Ctrl+Alt+Del
          </button>
        )}
        {viewer.value?.press && state.value === "open" && <Paste viewer={viewer.value} />}
        {viewer.value?.openKeyboard && (
          <button type="button" class="for-touch" onClick={() => viewer.value?.openKeyboard?.()}>
            Keyboard
          </button>
        )}
        {/* iPhones support full screen only for videos. */}
        {document.fullscreenEnabled && (
          <button type="button" onClick={() => void frame.current?.requestFullscreen()}>
            Full screen
          </button>
        )}
        {state.value === "open" && (
          <span class="detail">Press Ctrl+Alt to release the keyboard.</span>
        )}
      </div>
    </>
  );
}
