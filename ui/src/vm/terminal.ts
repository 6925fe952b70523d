// The serial console viewer, based on xterm.js.

import { FitAddon } from "@xterm/addon-fit";
import { Terminal } from "@xterm/xterm";
import { observeSize } from "../styles/observe-size";
import type { OpenViewer } from "./viewer";

const SCROLLBACK_LINES = 5_000;

patchXtermStyles();

export const open: OpenViewer = (frame, url, onState) => {
  const terminal = new Terminal({
    scrollback: SCROLLBACK_LINES,
    fontSize: 13,
    theme: { background: "#0b0e14" },
  });
  const fit = new FitAddon();
  terminal.loadAddon(fit);
  terminal.open(frame);
  const stopObserving = observeSize(frame, () => fit.fit());

  const socket = new WebSocket(url, "binary");
  socket.binaryType = "arraybuffer";
  socket.onmessage = (event) => terminal.write(new Uint8Array(event.data));
  socket.onopen = () => onState("open");
  socket.onclose = () => onState("ended");
  const encoder = new TextEncoder();
  terminal.onData(
    (text) => socket.readyState === WebSocket.OPEN && socket.send(encoder.encode(text)),
  );
  return {
    close() {
      socket.onclose = null;
      socket.close();
      stopObserving();
      terminal.dispose();
    },
    focus: () => terminal.focus(),
    showText: (text) => terminal.write(text.replaceAll("\n", "\r\n")),
  };
};

/**
 * Redirect xterm's style elements and attributes, which the Content Security Policy blocks, to the
 * CSSOM, which it allows. This replaces `document.createElement` and the `setAttribute` of span
 * elements for the whole page.
 */
function patchXtermStyles(): void {
  const create = document.createElement.bind(document);
  document.createElement = ((name: string, options?: ElementCreationOptions) => {
    if (name !== "style") return create(name, options);
    const sheet = new CSSStyleSheet();
    document.adoptedStyleSheets.push(sheet);
    const placeholder = Object.defineProperty(create("span"), "textContent", {
      set: (text: string) => sheet.replaceSync(text),
    });
    placeholder.remove = () => {
      document.adoptedStyleSheets = document.adoptedStyleSheets.filter((other) => other !== sheet);
    };
    return placeholder;
  }) as typeof document.createElement;

  HTMLSpanElement.prototype.setAttribute = function (name, value) {
    if (name === "style") this.style.cssText = value;
    else Element.prototype.setAttribute.call(this, name, value);
  };
}
