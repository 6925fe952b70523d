// The plain text of a log, scrolled to its end.

import { useEffect, useRef } from "preact/hooks";

export function LogText({ label, text }: { label: string; text: string }) {
  const frame = useRef<HTMLPreElement>(null);
  useEffect(() => void frame.current?.scrollTo(0, frame.current.scrollHeight), [text]);
  return (
    // biome-ignore lint/a11y/noNoninteractiveTabindex: the keyboard must be able to scroll the log
    <pre class="console-log" ref={frame} tabIndex={0} role="region" aria-label={label}>
      {/* Each text is clipped, so the lines are separate texts. */}
      {text.split(/^/m)}
    </pre>
  );
}
