// A VM's serial line, by xterm.

import { FitAddon } from "@xterm/addon-fit";
import { Terminal } from "@xterm/xterm";
import type { Open } from "./viewer";

const SCROLLBACK_LINES = 5_000;

allowStylesOfXterm();

export const open: Open = (frame, url, tell) => {
  const terminal = new Terminal({ scrollback: SCROLLBACK_LINES, fontSize: 13, theme: { background: "#14171c" } });
  const fit = new FitAddon();
  terminal.loadAddon(fit);
  terminal.open(frame);
  const observer = new ResizeObserver(() => fit.fit());
  observer.observe(frame);

  const line = new WebSocket(url, "binary");
  line.binaryType = "arraybuffer";
  line.onmessage = (event) => terminal.write(new Uint8Array(event.data));
  line.onopen = () => tell("open");
  line.onclose = () => tell("ended");
  const encoder = new TextEncoder();
  terminal.onData((text) => line.readyState === WebSocket.OPEN && line.send(encoder.encode(text)));
  return {
    close() {
      line.onclose = null;
      line.close();
      observer.disconnect();
      terminal.dispose();
    },
    focus: () => terminal.focus(),
  };
};

/** xterm writes style elements and attributes, which the page's security policy refuses; the same by script is allowed. */
function allowStylesOfXterm(): void {
  const create = document.createElement.bind(document);
  document.createElement = ((name: string, options?: ElementCreationOptions) => {
    if (name !== "style") return create(name, options);
    const sheet = new CSSStyleSheet();
    document.adoptedStyleSheets.push(sheet);
    const stand = Object.defineProperty(create("span"), "textContent", { set: (text: string) => sheet.replaceSync(text) });
    stand.remove = () => {
      document.adoptedStyleSheets = document.adoptedStyleSheets.filter((other) => other !== sheet);
    };
    return stand;
  }) as typeof document.createElement;

  HTMLSpanElement.prototype.setAttribute = function (name, value) {
    if (name === "style") this.style.cssText = value;
    else Element.prototype.setAttribute.call(this, name, value);
  };
}
