// What shows a console of one kind: the screen, or the serial line.

/** A connection to a console, and what can be done with it. */
export interface Viewer {
  close(): void;
  focus(): void;
  openKeyboard?(): void;
  sendCtrlAltDel?(): void;
}

/** `tell` is called when the connection is open, and when it has ended. */
export type Open = (frame: HTMLElement, url: string, tell: (state: "open" | "ended") => void) => Viewer;
