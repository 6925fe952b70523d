// The side panel, which shows the details of one object in tabs.

import type { ComponentChildren, ComponentType } from "preact";
import { useEffect, useRef } from "preact/hooks";
import { watchDetails, pastRecords } from "./api/live";
import { shownTime } from "./history/moment";
import { navigate, linkTo, route } from "./model/view";
import { formatInstant } from "./time";
import { Icon, type IconName } from "./icon";
import { Tabs } from "./tabs";
import { Notices } from "./toasts";
import { lookUp } from "./untrusted";
import { Boundary } from "./boundary";
import { pendingAction } from "./navigation/navigation";

export interface Tab<T> {
  label: string;
  Content: ComponentType<T>;
}

interface Props<T> {
  name: string;
  icon: IconName;
  /** The indicator in front of the status, if any. */
  state?: ComponentChildren;
  status: string;
  /** The action buttons. They are hidden while the history is shown. */
  actions: ComponentChildren;
  /** The tabs, keyed by their names in the URL; "" is the default tab. */
  tabs: Record<string, Tab<T>>;
  /** The props that are passed to the content of the selected tab. */
  of: T;
  /** The URL parameters that identify the object. */
  at: { vm?: string; host?: string; sr?: string };
  /** Dialogs that belong to the panel. */
  children?: ComponentChildren;
}

/** A list of an object's properties. Empty values are omitted. */
export function PropertyList({ properties }: { properties: Record<string, ComponentChildren> }) {
  return (
    <dl class="properties">
      {Object.entries(properties).map(
        ([name, value]) =>
          value && (
            <div key={name}>
              <dt>{name}</dt>
              <dd>{value}</dd>
            </div>
          ),
      )}
    </dl>
  );
}

export function Panel<T extends object>({
  name,
  icon,
  state,
  status,
  actions,
  tabs,
  of,
  at,
  children,
}: Props<T>) {
  const title = useRef<HTMLHeadingElement>(null);
  const tab = lookUp(tabs, route.value.tab ?? "") ? (route.value.tab ?? "") : "";
  const { label, Content } = lookUp(tabs, tab)!;
  const place = `panel ${Object.values(at)}`;

  useEffect(() => {
    watchDetails();
    const opener = document.activeElement as HTMLElement | null;
    title.current?.focus();
    const close = (event: KeyboardEvent) => {
      const isTyping = (event.target as HTMLElement).matches("input, select, textarea, canvas");
      if (
        event.key === "Escape" &&
        !isTyping &&
        !document.querySelector("dialog[open], :popover-open")
      )
        navigate({});
    };
    addEventListener("keydown", close);
    return () => {
      removeEventListener("keydown", close);
      opener?.focus();
    };
  }, []);

  const pending = pendingAction.value;
  useEffect(() => {
    if (!pending || !Object.values(at).includes(pending.uuid)) return;
    pendingAction.value = null;
    pending.run();
  }, [pending]);

  return (
    <aside class="panel" aria-labelledby="panel-title" data-place={place}>
      <div class="panel-heading">
        <Icon name={icon} />
        <div class="title">
          <h2 id="panel-title" ref={title} tabIndex={-1}>
            {name}
          </h2>
          <p role="status" class="detail">
            {state}
            {status}
            {shownTime.value && `, as of ${formatInstant(shownTime.value)}`}
          </p>
        </div>
        <a class="close button quiet icon-only" aria-label="Close" href={linkTo({})}>
          <Icon name="close" />
        </a>
        {!pastRecords.value && (
          <div class="actions">
            <Boundary>{actions}</Boundary>
          </div>
        )}
      </div>
      <Notices place={place} />
      <Tabs
        label={`Details of ${name}`}
        tabs={Object.entries(tabs).map(([id, { label }]) => ({
          label,
          href: linkTo({ ...at, tab: id }),
          isCurrent: id === tab,
        }))}
      />
      <section aria-label={label}>
        <Boundary>
          <Content {...of} />
        </Boundary>
      </section>
      {children}
    </aside>
  );
}
