// The graphical console viewer, based on noVNC.

import RFB from "@novnc/novnc";
import { press } from "./keystrokes";
import { createTouchKeyboard } from "./touch-keyboard";
import type { OpenViewer } from "./viewer";

export const open: OpenViewer = (frame, url, onState) => {
  const screen = new RFB(frame, url, { wsProtocols: ["binary"] });
  screen.scaleViewport = true;
  screen.background = "transparent";
  screen.addEventListener("connect", () => onState("open"));
  screen.addEventListener("disconnect", () => onState("ended"));
  const keyboard = createTouchKeyboard(frame, screen);
  return {
    close() {
      keyboard.remove();
      screen.disconnect();
    },
    focus: () => screen.focus(),
    openKeyboard: () => keyboard.focus(),
    press: (character) => press(screen, character),
    sendCtrlAltDel: () => screen.sendCtrlAltDel(),
  };
};
