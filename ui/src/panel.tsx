// What stands beside the picture of the pool: everything about one object, in tabs.

import type { ComponentChildren, ComponentType } from "preact";
import { useEffect, useRef } from "preact/hooks";
import { followDevices, past } from "./api/live";
import { shownTime } from "./history/moment";
import { go, linkTo, place } from "./pool/view";
import { formatInstant } from "./time";

export interface Tab<Of> {
  label: string;
  Content: ComponentType<Of>;
}

interface Properties<Of> {
  name: string;
  state: ComponentChildren;
  status: string;
  /** What can be done to it; the past cannot be changed. */
  actions: ComponentChildren;
  /** By their names in the page's address; "" is the first. */
  tabs: Record<string, Tab<Of>>;
  of: Of;
  /** Where the object is in the page's address. */
  at: { vm?: string; host?: string; sr?: string };
}

/** What an object is; what has no value is left out. */
export function Facts({ facts }: { facts: Record<string, ComponentChildren> }) {
  return (
    <dl class="facts">
      {Object.entries(facts).map(([name, value]) => value && (
        <div key={name}>
          <dt>{name}</dt>
          <dd>{value}</dd>
        </div>
      ))}
    </dl>
  );
}

export function Panel<Of extends object>({ name, state, status, actions, tabs, of, at }: Properties<Of>) {
  const title = useRef<HTMLHeadingElement>(null);
  const tab = tabs[place.value.tab ?? ""] ? (place.value.tab ?? "") : "";
  const { label, Content } = tabs[tab]!;

  useEffect(() => {
    followDevices();
    const opener = document.activeElement as HTMLElement | null;
    title.current?.focus();
    const close = (event: KeyboardEvent) => {
      const isTyping = (event.target as HTMLElement).matches("input, select, textarea, canvas");
      if (event.key === "Escape" && !isTyping && !document.querySelector("dialog[open], :popover-open")) go({});
    };
    addEventListener("keydown", close);
    return () => {
      removeEventListener("keydown", close);
      opener?.focus();
    };
  }, []);

  return (
    <aside class="card panel" aria-labelledby="panel-title">
      <div class="title">
        {state}
        <h2 id="panel-title" ref={title} tabIndex={-1}>{name}</h2>
        <a class="close" aria-label="Close" href={linkTo({})}>×</a>
      </div>
      {/* On a phone, nothing else of the page is in sight. */}
      <p role="status" class="detail">{status}{shownTime.value && `, as of ${formatInstant(shownTime.value)}`}</p>
      {!past.value && <div class="actions">{actions}</div>}
      <nav class="tabs" aria-label={`About ${name}`}>
        {Object.entries(tabs).map(([id, { label }]) => (
          <a key={id} href={linkTo({ ...at, tab: id })} aria-current={id === tab ? "page" : undefined}>{label}</a>
        ))}
      </nav>
      <section aria-label={label}>
        <Content {...of} />
      </section>
    </aside>
  );
}
