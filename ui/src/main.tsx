// The entry point of the web UI: login, event subscription and layout. All views except the
// dashboard and Hosts are loaded lazily.

import { computed, effect } from "@preact/signals";
import { render } from "preact";
import { initialLoad, watchPool, pastRecords } from "./api/live";
import { connection, session } from "./api/xenapi";
import { Dashboard } from "./dashboard/dashboard";
import { ActiveDialog } from "./dialog";
import { isTimelineOpen } from "./history/moment";
import { lazy, preloadAll } from "./lazy";
import { RunningTasks } from "./tasks/running-tasks";
import { Header } from "./navigation/header";
import { HostsView } from "./host/hosts";
import { pollLoad } from "./model/load";
import { LoginDialog } from "./users/login";
import { currentView, isPaletteOpen } from "./navigation/navigation";
import { isCreating, route, selectedHost, selectedSr, selectedVm } from "./model/view";
import { Notices } from "./toasts";

// Ordered by how soon users typically need them, which is also the preload order.
const Palette = lazy(async () => (await import("./navigation/palette")).Palette);
const VmPanel = lazy(async () => (await import("./vm/panel")).VmPanel);
const HostPanel = lazy(async () => (await import("./host/panel")).HostPanel);
const SrPanel = lazy(async () => (await import("./storage/panel")).SrPanel);
const CreateVm = lazy(async () => (await import("./vm/create")).CreateVm);
const Timeline = lazy(async () => (await import("./history/timeline")).Timeline);
const VIEWS = {
  "": Dashboard,
  hosts: HostsView,
  vms: lazy(async () => (await import("./vm-list/vms")).VmsView),
  storage: lazy(async () => (await import("./storage/srs")).StorageView),
  networks: lazy(async () => (await import("./network/networks")).NetworksView),
  backups: lazy(async () => (await import("./backups/backups")).Backups),
  replicas: lazy(async () => (await import("./replicas/replicas-view")).ReplicasView),
  alerts: lazy(async () => (await import("./alerts/alerts-view")).AlertsView),
  tasks: lazy(async () => (await import("./tasks/tasks-view")).TasksView),
  activity: lazy(async () => (await import("./history/audit-log-view")).Activity),
  validation: lazy(async () => (await import("./validation/validation-view")).ValidationView),
  pool: lazy(async () => (await import("./pool/settings")).PoolSettings),
  users: lazy(async () => (await import("./users/users")).UsersView),
};

const isConsoleTab = computed(() => route.value.tab === "console");

function App() {
  const hasPanel = selectedVm.value ?? selectedHost.value ?? selectedSr.value;
  // A console hides the list, so the panel's container becomes the main landmark.
  const hasConsole = !!hasPanel && isConsoleTab.value;
  const { view } = currentView.value;
  const View = VIEWS[view];
  return (
    <>
      {connection.value !== "" && (
        <div class="page">
          <Header />
          {isTimelineOpen.value && <Timeline />}
          <div
            class={`columns${hasPanel ? " with-panel" : ""}${hasConsole ? " with-console" : ""}`}
            role={hasConsole ? "main" : undefined}
          >
            {/* Panels precede the list in tab order, because the list may have hundreds of tab stops. */}
            {selectedVm.value && <VmPanel key={selectedVm.value.ref} vm={selectedVm.value} />}
            {selectedHost.value && (
              <HostPanel key={selectedHost.value.ref} host={selectedHost.value} />
            )}
            {selectedSr.value && <SrPanel key={selectedSr.value.ref} sr={selectedSr.value} />}
            <main key="main">
              <View />
              {view !== "" && view !== "tasks" && <RunningTasks />}
            </main>
          </div>
        </div>
      )}
      <Notices />
      {isPaletteOpen.value && <Palette />}
      {isCreating.value && <CreateVm />}
      <ActiveDialog />
      {session.value === "" && <LoginDialog />}
    </>
  );
}

effect(() => void document.documentElement.classList.toggle("past", pastRecords.value !== null));
effect(() => {
  if (session.value === "") void preloadAll(); // while the user types the password
});
void initialLoad.promise.then(preloadAll);
const container = document.getElementById("page")!;
container.replaceChildren(); // remove the load error placeholder
render(<App />, container);
// Load the initial view in parallel with the first API calls.
const initialView = VIEWS[currentView.peek().view];
if ("load" in initialView) initialView.load();
void watchPool();
void pollLoad();
