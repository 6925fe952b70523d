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
import { Boundary } from "./boundary";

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
          <Boundary>
            <Header />
          </Boundary>
          {isTimelineOpen.value && (
            <Boundary>
              <Timeline />
            </Boundary>
          )}
          <div
            class={`columns${hasPanel ? " with-panel" : ""}${hasConsole ? " with-console" : ""}`}
            role={hasConsole ? "main" : undefined}
          >
            {/* Panels precede the list in tab order, because the list may have hundreds of tab stops. */}
            {selectedVm.value && (
              <Boundary key={selectedVm.value.ref}>
                <VmPanel vm={selectedVm.value} />
              </Boundary>
            )}
            {selectedHost.value && (
              <Boundary key={selectedHost.value.ref}>
                <HostPanel host={selectedHost.value} />
              </Boundary>
            )}
            {selectedSr.value && (
              <Boundary key={selectedSr.value.ref}>
                <SrPanel sr={selectedSr.value} />
              </Boundary>
            )}
            <main key="main">
              <Boundary>
                <View />
              </Boundary>
              {view !== "" && view !== "tasks" && (
                <Boundary>
                  <RunningTasks />
                </Boundary>
              )}
            </main>
          </div>
        </div>
      )}
      <Boundary>
        <Notices />
      </Boundary>
      {isPaletteOpen.value && (
        <Boundary>
          <Palette />
        </Boundary>
      )}
      {isCreating.value && (
        <Boundary>
          <CreateVm />
        </Boundary>
      )}
      <Boundary>
        <ActiveDialog />
      </Boundary>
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
render(
  <Boundary>
    <App />
  </Boundary>,
  container,
);
// Load the initial view in parallel with the first API calls.
const initialView = VIEWS[currentView.peek().view];
if ("load" in initialView) initialView.load();
void watchPool();
void pollLoad();
