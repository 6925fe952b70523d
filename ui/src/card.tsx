// The card, which groups related content under a heading, and the empty state.

import type { ComponentChildren } from "preact";
import { Icon, type IconName } from "./icon";
import { updateRoute } from "./model/view";
import { Notices } from "./toasts";
import { Boundary } from "./boundary";

interface Props {
  title: string;
  icon: IconName;
  /** The accessible name, if it differs from the title. */
  label?: string;
  /** Links, badges or buttons at the end of the heading. */
  aside?: ComponentChildren;
  class?: string;
  children: ComponentChildren;
}

export function Card({ title, icon, label = title, aside, class: style = "", children }: Props) {
  return (
    <section class={`card ${style}`} aria-label={label} data-place={`card ${label}`}>
      <div class="card-heading">
        <Icon name={icon} />
        <h2>{title}</h2>
        {aside}
      </div>
      <Notices place={`card ${label}`} />
      <Boundary>{children}</Boundary>
    </section>
  );
}

/** Replaces a list that has no entries. The children explain what the list is for, or how to fill it. */
export function EmptyState({
  icon,
  title,
  action,
  children,
}: {
  icon: IconName;
  title: string;
  action?: ComponentChildren;
  children?: ComponentChildren;
}) {
  return (
    <div class="empty">
      <Icon name={icon} />
      <strong>{title}</strong>
      {children && <p class="detail">{children}</p>}
      {action}
    </div>
  );
}

export const NoMatches = () => (
  <EmptyState
    icon="search"
    title="No matches"
    action={
      <button type="button" onClick={() => updateRoute({ search: "", tag: "" })}>
        Clear filter
      </button>
    }
  >
    No entry matches the filter.
  </EmptyState>
);
