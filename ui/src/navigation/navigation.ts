// The views, in the order and the groups of the sidebar.

import { computed, signal } from "@preact/signals";
import type { IconName } from "../icon";
import { route, type ViewName } from "../model/view";

export const NAVIGATION: { view: ViewName; label: string; icon: IconName; startsGroup?: string }[] =
  [
    { view: "", label: "Dashboard", icon: "dashboard" },
    { view: "hosts", label: "Hosts", icon: "host", startsGroup: "Resources" },
    { view: "vms", label: "VMs", icon: "vm" },
    { view: "storage", label: "Storage", icon: "storage" },
    { view: "networks", label: "Networks", icon: "network" },
    { view: "backups", label: "Backups", icon: "backup", startsGroup: "Protection" },
    { view: "replicas", label: "Replicas", icon: "replica" },
    { view: "alerts", label: "Alerts", icon: "alert", startsGroup: "Monitoring" },
    { view: "tasks", label: "Tasks", icon: "task" },
    { view: "activity", label: "Audit log", icon: "activity" },
    { view: "validation", label: "Validation", icon: "validation" },
    { view: "pool", label: "Pool", icon: "settings", startsGroup: "Settings" },
    { view: "users", label: "Users", icon: "user" },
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
