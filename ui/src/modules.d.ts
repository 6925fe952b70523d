// Type declarations for the parts of noVNC that the web UI uses. noVNC ships none.
declare module "@novnc/novnc" {
  export default class RFB extends EventTarget {
    constructor(target: HTMLElement, url: string, options: { wsProtocols: string[] });
    scaleViewport: boolean;
    background: string;
    focusOnClick: boolean;
    disconnect(): void;
    focus(): void;
    sendCtrlAltDel(): void;
    /** Send a key by its X11 keysym and physical key code. Without `isDown`, the key is pressed and released. */
    sendKey(keysym: number, code: string, isDown?: boolean): void;
  }
}
