// A VM's console in the page: its screen or its serial line. What shows them is loaded when one is opened.

import { useSignal } from "@preact/signals";
import { useEffect, useMemo, useRef } from "preact/hooks";
import { past, records } from "../api/live";
import type { Console as ConsoleRecord, Vm } from "../api/records";
import { refusal } from "../api/role";
import { currentSession, server } from "../api/xenapi";
import { withRest } from "../later";
import { Drive } from "./drive";
import type { Open, Viewer } from "./viewer";

/** "refused" is the end of one that never was open. */
const STATES = { connecting: "Connecting…", open: "", refused: "The console does not answer.", ended: "The connection has ended." };

const KINDS: Record<ConsoleRecord["protocol"], { label: string; load: () => Promise<{ open: Open }> }> = {
  rfb: { label: "Screen", load: withRest(() => import("./screen")) },
  vt100: { label: "Text", load: withRest(() => import("./terminal")) },
};

export function Console({ vm }: { vm: Vm }) {
  const wanted = useSignal<ConsoleRecord["protocol"]>(vm.is_control_domain ? "vt100" : "rfb"); // a machine's own says nothing but text
  const consoles = vm.consoles.flatMap((ref) => records.console.value.get(ref) ?? []);
  const drives = vm.VBDs.flatMap((ref) => records.vbd.value.get(ref) ?? []).filter((vbd) => vbd.type === "CD");
  const shown = consoles.find((console) => console.protocol === wanted.value) ?? consoles[0];
  if (past.value) return <p>Consoles are there only now, not in the past.</p>;
  const obstacle = refusal("http/connect_console");
  if (obstacle) return <p>{obstacle}</p>;
  if (!shown) return <p>There is a console while the VM runs.</p>;
  return (
    <>
      {consoles.length > 1 && (
        <div class="actions" role="group" aria-label="Kind of console">
          {consoles.map(({ protocol }) => (
            <button key={protocol} aria-pressed={protocol === shown.protocol} onClick={() => (wanted.value = protocol)}>
              {KINDS[protocol].label}
            </button>
          ))}
        </div>
      )}
      {/* A migrated VM has new consoles: the page turns to them by itself. */}
      <Connection key={shown.ref} console={shown} />
      <ul class="devices">{drives.map((vbd) => <Drive key={vbd.ref} vbd={vbd} />)}</ul>
    </>
  );
}

/** Whether the other of Ctrl and Alt is down. Of the key itself, browsers say before or after it what they like. */
const isOtherDown = ({ key, ctrlKey, altKey }: KeyboardEvent) => ({ Control: altKey, Alt: ctrlKey })[key];

/** The guest gets every key, also Tab: pressing Ctrl and Alt, and nothing else, lets `leave` go on with the page. */
function leftByKeys(leave: () => void) {
  let isLeaving = false;
  return {
    onKeyDownCapture: (event: KeyboardEvent) => void (isLeaving = isOtherDown(event) === true),
    onKeyUpCapture(event: KeyboardEvent) {
      if (isLeaving && isOtherDown(event) === false) setTimeout(leave); // once the guest knows that they are up
    },
  };
}

function Connection({ console }: { console: ConsoleRecord }) {
  const frame = useRef<HTMLDivElement>(null);
  const viewer = useSignal<Viewer | null>(null);
  const buttons = useRef<HTMLDivElement>(null);
  const state = useSignal<keyof typeof STATES>("connecting");
  const keys = useMemo(() => leftByKeys(() => buttons.current?.querySelector("button")?.focus()), []);

  async function connect(isWanted: () => boolean) {
    // The master that serves the page may have died just now.
    const found = await KINDS[console.protocol].load().catch(() => undefined);
    if (!isWanted()) return;
    if (!found) return void (state.value = "refused");
    const address = `${server.peek().replace("http", "ws")}/console`;
    const parameters = new URLSearchParams({ ref: console.ref, session_id: await currentSession() });
    state.value = "connecting";
    viewer.value = found.open(frame.current!, `${address}?${parameters}`, (now) => {
      state.value = now === "ended" && state.peek() === "connecting" ? "refused" : now;
    });
    viewer.value.focus();
  }

  useEffect(() => {
    let isOpen = true;
    void connect(() => isOpen);
    return () => {
      isOpen = false;
      viewer.peek()?.close();
    };
  }, []);

  return (
    <>
      <div class="console" ref={frame} {...keys} />
      <div class="actions" ref={buttons}>
        {STATES[state.value] && <span role="status" class="detail">{STATES[state.value]}</span>}
        {(state.value === "refused" || state.value === "ended") && (
          <button class="primary" onClick={() => (viewer.value?.close(), void connect(() => true))}>Connect again</button>
        )}
        {viewer.value?.sendCtrlAltDel && <button onClick={() => viewer.value?.sendCtrlAltDel?.()}>Ctrl+Alt+Del</button>}
        {viewer.value?.openKeyboard && <button class="for-touch" onClick={() => viewer.value?.openKeyboard?.()}>Keyboard</button>}
        {/* iPhones show nothing but films so. */}
        {document.fullscreenEnabled && <button onClick={() => void frame.current?.requestFullscreen()}>Full screen</button>}
        {state.value === "open" && <span class="detail">Ctrl+Alt leaves the console.</span>}
      </div>
    </>
  );
}
