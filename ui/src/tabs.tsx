// Tabs. Each tab is a link, so that it has a URL.

import { linkTo, route } from "./model/view";

export function Tabs({
  label,
  tabs,
}: {
  label: string;
  tabs: { label: string; href: string; isCurrent: boolean }[];
}) {
  return (
    <nav class="tabs" aria-label={label}>
      {tabs.map(({ label, href, isCurrent }) => (
        <a key={label} href={href} aria-current={isCurrent ? "page" : undefined}>
          {label}
        </a>
      ))}
    </nav>
  );
}

/** Return the key of `sections` that the URL selects, or "" for the default section. */
export const currentSection = (sections: Record<string, string>): string =>
  Object.hasOwn(sections, route.value.section ?? "") ? (route.value.section ?? "") : "";

/** The tabs of a view. `sections` has their labels, keyed by their names in the URL. */
export function SectionTabs({ sections }: { sections: Record<string, string> }) {
  const tabs = Object.entries(sections).map(([section, label]) => ({
    label,
    href: linkTo({ section }),
    isCurrent: section === currentSection(sections),
  }));
  return <Tabs label="Sections" tabs={tabs} />;
}
