// The interface shared by the graphical and serial console viewers.

/** A connection to a console. */
export interface Viewer {
  close(): void;
  focus(): void;
  /** Print plain text, such as earlier output. */
  showText?(text: string): void;
  openKeyboard?(): void;
  /** Type one character on the guest's keyboard. */
  press?(character: string): void;
  sendCtrlAltDel?(): void;
}

/** Opens a viewer in `frame`. `onState` is called when the connection opens and when it closes. */
export type OpenViewer = (
  frame: HTMLElement,
  url: string,
  onState: (state: "open" | "ended") => void,
) => Viewer;
