// The views, in the order and the groups of the sidebar.

import { computed, signal } from "@preact/signals";
import type { IconName } from "../icon";
import { route, type ViewName } from "../model/view";

type Entry = {
  view: ViewName;
  label: string;
  icon: IconName;
  /** The view's page of the documentation. */
  docs: string;
  startsGroup?: string;
};

export const NAVIGATION: Entry[] = [
  {
    view: "",
    label: "Dashboard",
    icon: "dashboard",
    docs: "how-to/use-the-web-ui.md#check-the-pools-health",
  },
  {
    view: "hosts",
    label: "Hosts",
    icon: "host",
    docs: "how-to/use-the-web-ui.md#manage-hosts",
    startsGroup: "Resources",
  },
  { view: "vms", label: "VMs", icon: "vm", docs: "how-to/use-the-web-ui.md#manage-vms" },
  { view: "storage", label: "Storage", icon: "storage", docs: "how-to/storage.md" },
  { view: "networks", label: "Networks", icon: "network", docs: "how-to/networks.md" },
  {
    view: "backups",
    label: "Backups",
    icon: "backup",
    docs: "how-to/back-up-vms.md",
    startsGroup: "Protection",
  },
  { view: "replicas", label: "Replicas", icon: "replica", docs: "how-to/replicate-vms.md" },
  {
    view: "alerts",
    label: "Alerts",
    icon: "alert",
    docs: "reference/alerts.md",
    startsGroup: "Monitoring",
  },
  {
    view: "tasks",
    label: "Tasks",
    icon: "task",
    docs: "how-to/use-the-web-ui.md#follow-and-cancel-tasks",
  },
  {
    view: "activity",
    label: "Audit log",
    icon: "activity",
    docs: "how-to/use-the-web-ui.md#view-the-audit-log",
  },
  { view: "validation", label: "Validation", icon: "validation", docs: "how-to/validate.md" },
  {
    view: "pool",
    label: "Pool",
    icon: "settings",
    docs: "how-to/use-the-web-ui.md#change-the-pools-settings",
    startsGroup: "Settings",
  },
  { view: "users", label: "Users", icon: "user", docs: "how-to/users.md" },
];

/** The view that is shown. The dashboard has no list to filter, so a search from there shows the hosts with their VMs. */
export const currentView = computed(() => {
  const { view, search } = route.value;
  return (
    NAVIGATION.find((entry) => entry.view === (view || (search ? "hosts" : ""))) ?? NAVIGATION[0]!
  );
});

/** Whether the command palette is open. */
export const isPaletteOpen = signal(false);

/** The action that was chosen in the palette. It runs once the panel of the object with this UUID is open. */
export const pendingAction = signal<{ uuid: string; run: () => unknown } | null>(null);
