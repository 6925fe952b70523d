// Selection of VMs by tag. The tag "prod/web" is nested in "prod". The pool has the same rule in shared/xenapi/tags.py.

/** Return the levels of a tag, without empty ones. */
export const levelsOf = (tag: string): string[] => tag.trim().split("/").filter(Boolean);

const pathOf = (tag: string) => `${levelsOf(tag).join("/")}/`;

/** Return whether one of a VM's tags is the selected tag, or is nested in it. */
export const matchesTag = (tags: string[], selected: string): boolean =>
  !!selected && tags.some((tag) => pathOf(tag).startsWith(pathOf(selected)));
