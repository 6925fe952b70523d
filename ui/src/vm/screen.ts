// A VM's screen, keyboard and mouse, by noVNC.

import RFB from "@novnc/novnc";
import { touchKeyboard } from "./touch-keyboard";
import type { Open } from "./viewer";

export const open: Open = (frame, url, tell) => {
  const screen = new RFB(frame, url, { wsProtocols: ["binary"] });
  screen.scaleViewport = true;
  screen.background = "transparent";
  screen.addEventListener("connect", () => tell("open"));
  screen.addEventListener("disconnect", () => tell("ended"));
  const keyboard = touchKeyboard(frame, screen);
  return {
    close() {
      keyboard.remove();
      screen.disconnect();
    },
    focus: () => screen.focus(),
    openKeyboard: () => keyboard.focus(),
    sendCtrlAltDel: () => screen.sendCtrlAltDel(),
  };
};
