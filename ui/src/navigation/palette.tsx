// The command palette (Ctrl+K): finds views, objects and actions by name.

import { computed, useComputed, useSignal } from "@preact/signals";
import { useEffect } from "preact/hooks";
import { pastRecords, records, watchDetails } from "../api/live";
import { backupActions, backupRows } from "../backups/backup-table";
import { hostActions, TABS as HOST_TABS } from "../host/panel";
import { networkActions, networks } from "../network/networks";
import type { ObjectAction } from "../object-actions";
import { diskActions, diskName } from "../storage/disk";
import { srActions, TABS as SR_TABS } from "../storage/panel";
import { srs } from "../storage/sr-options";
import { userActions } from "../users/users";
import { protectionActions } from "../vm/overview";
import { TABS as VM_TABS, vmActions } from "../vm/panel";
import { isPermitted } from "../api/role";
import { useDialog } from "../dialog";
import { isTimelineOpen } from "../history/moment";
import { Icon, type IconName } from "../icon";
import { toggleTheme } from "../theme";
import { isPaletteOpen, NAVIGATION, pendingAction } from "./navigation";
import { guests, hosts, isCreating, navigate, pool, type Route, srName } from "../model/view";
import { lookUp } from "../untrusted";

const RESULTS_MAX = 30;

interface Command {
  label: string;
  /** The kind of result, or why an action is unavailable. It is shown next to the label. */
  kind: string;
  icon: IconName;
  /** Missing for an unavailable action. */
  run?: () => unknown;
}

const link = (label: string, kind: string, icon: IconName, to: Route): Command => ({
  label,
  kind,
  icon,
  run: () => navigate({ search: "", ...to }),
});

function* globalActions(): Iterable<Command> {
  if (!pastRecords.value && isPermitted("VM.install"))
    yield { label: "New VM", kind: "Action", icon: "add", run: () => (isCreating.value = true) };
  if (isPermitted("session.create_historical"))
    yield {
      label: "Show history",
      kind: "Action",
      icon: "history",
      run: () => (isTimelineOpen.value = true),
    };
  yield { label: "Switch between light and dark", kind: "Action", icon: "theme", run: toggleTheme };
}

/** An object that the palette finds. */
interface Subject {
  name: string;
  kind: string;
  icon: IconName;
  to: Route;
  /** The UUID of an object that has a panel, and the tabs of that panel. */
  uuid?: string;
  tabs?: Record<string, { label: string }>;
  actions: () => ObjectAction[];
}

const disks = computed(() =>
  [...records.vdi.value.values()].filter((vdi) => vdi.managed && !vdi.is_a_snapshot && vdi.uuid),
);

const subjects = computed((): Subject[] => [
  ...hosts.value.map(
    (host): Subject => ({
      name: host.name_label,
      kind: "Host",
      icon: "host",
      to: { view: "hosts", host: host.uuid },
      uuid: host.uuid,
      tabs: HOST_TABS,
      actions: () => hostActions(host),
    }),
  ),
  ...guests.value.map(
    (vm): Subject => ({
      name: vm.name_label,
      kind: "VM",
      icon: "vm",
      to: { view: "vms", vm: vm.uuid },
      uuid: vm.uuid,
      tabs: VM_TABS,
      actions: () => [...vmActions(vm), ...protectionActions(vm)],
    }),
  ),
  ...srs().map(
    (sr): Subject => ({
      name: srName(sr),
      kind: "Storage",
      icon: "storage",
      to: { view: "storage", sr: sr.uuid },
      uuid: sr.uuid,
      tabs: SR_TABS,
      actions: () => srActions(sr),
    }),
  ),
  ...networks().map(
    (network): Subject => ({
      name: network.name_label,
      kind: "Network",
      icon: "network",
      to: { view: "networks", search: network.name_label },
      actions: () => networkActions(network),
    }),
  ),
  ...(Object.keys(pool.value?.backup_schedules ?? {}).length > 0 ? backupRows.value : []).map(
    (row): Subject => ({
      name: row.name_label || row.uuid,
      kind: "Backup",
      icon: "backup",
      to: { view: "backups", search: row.name_label },
      actions: () => backupActions(row),
    }),
  ),
  ...disks.value.map(
    (vdi): Subject => ({
      name: diskName(vdi),
      kind: "Disk",
      icon: "storage",
      to: { view: "storage", section: "disks", search: vdi.uuid },
      actions: () => diskActions(vdi),
    }),
  ),
  ...[...records.subject.value.values()].map(
    (user): Subject => ({
      name: user.subject_identifier,
      kind: "User",
      icon: "user",
      to: { view: "users", search: user.subject_identifier },
      actions: () => userActions(user),
    }),
  ),
]);

/** Yield an object's actions and tabs. An action runs in the object's panel, which shows its dialogs and its result. */
function* commandsOf({
  name,
  kind,
  icon,
  to,
  uuid,
  tabs = {},
  actions,
}: Subject): Iterable<Command> {
  for (const action of pastRecords.value ? [] : actions()) {
    const runInPanel = () => {
      navigate({ search: "", ...to });
      pendingAction.value = { uuid: uuid!, run: action.run };
    };
    yield {
      // The name precedes a preposition, as in "Start web1 on host".
      label: action.label.replace("…", "").replace(/(?= (to|on|as) )|$/, () => ` ${name}`),
      kind: action.blocker || `${kind} action`,
      icon: action.icon,
      run: action.blocker ? undefined : uuid ? runInPanel : action.run,
    };
  }
  for (const [tab, { label }] of Object.entries(tabs))
    if (tab) yield link(`${label} of ${name}`, kind, icon, { ...to, tab });
}

/** Yield all commands in groups. Objects precede their actions, so that a name followed by Enter never changes anything. */
function* commandGroups(words: string[]): Iterable<Iterable<Command>> {
  const links = subjects.value.map(({ name, kind, icon, to }) => link(name, kind, icon, to));
  const views = NAVIGATION.map(({ label, icon, view }) => link(label, "View", icon, { view }));
  yield [...views, ...links, ...globalActions()];
  // If web1 cannot start, "start web1" followed by Enter must not start web10.
  const text = ` ${words.join(" ")} `;
  const isNamed = ({ name }: Subject) => text.includes(` ${name.toLowerCase()} `);
  const named = subjects.value.filter(isNamed);
  yield commandsOfAll(named.length > 0 ? named : subjects.value);
}

function* commandsOfAll(subjects: Subject[]): Iterable<Command> {
  for (const subject of subjects) yield* commandsOf(subject);
}

/**
 * Return the first RESULTS_MAX commands whose label contains every word of `text`.
 * Unavailable actions are last in their group.
 */
function findCommands(text: string): Command[] {
  const words = text.toLowerCase().split(/\s+/);
  const found: Command[] = [];
  for (const group of commandGroups(words)) {
    const unavailable: Command[] = [];
    for (const command of group) {
      if (found.length >= RESULTS_MAX) break;
      const label = command.label.toLowerCase();
      if (words.every((word) => label.includes(word)))
        (command.run ? found : unavailable).push(command);
    }
    found.push(...unavailable.slice(0, RESULTS_MAX));
  }
  return found.slice(0, RESULTS_MAX);
}

export function Palette() {
  const close = () => {
    isPaletteOpen.value = false;
  };
  const dialog = useDialog(close);
  const text = useSignal("");
  const position = useSignal(0);
  const { value: commands } = useComputed(() => findCommands(text.value));
  const active = Math.min(position.value, commands.length - 1);
  const run = (command?: Command) => {
    if (!command?.run) return;
    close();
    command.run();
  };
  useEffect(watchDetails, []);
  useEffect(
    () => void document.getElementById(`command-${active}`)?.scrollIntoView({ block: "nearest" }),
    [active],
  );

  function handleKey(event: KeyboardEvent) {
    const step = lookUp({ ArrowDown: 1, ArrowUp: -1 }, event.key);
    if (step) position.value = (active + step + commands.length) % (commands.length || 1);
    else if (event.key === "Enter") run(commands[active]);
    else return;
    event.preventDefault();
  }

  return (
    // biome-ignore lint/a11y/useKeyWithClickEvents: Escape closes a dialog, too
    <dialog
      ref={dialog}
      class="palette"
      aria-label="Command palette"
      onClose={close}
      onClick={(event) => event.target === dialog.current && close()}
    >
      <div class="row">
        <Icon name="search" />
        <input
          role="combobox"
          aria-label="Command"
          aria-expanded={commands.length > 0}
          aria-controls="commands"
          aria-activedescendant={active < 0 ? undefined : `command-${active}`}
          placeholder="Go to a view, VM or host, or run an action"
          autocomplete="off"
          onInput={(event) => {
            text.value = event.currentTarget.value;
            position.value = 0;
          }}
          onKeyDown={handleKey}
        />
        <kbd aria-hidden="true">Esc</kbd>
      </div>
      {/* biome-ignore lint/a11y/noNoninteractiveElementToInteractiveRole: ARIA allows a list to be a listbox */}
      <ul id="commands" role="listbox" aria-label="Results" tabIndex={0}>
        {commands.map((command, index) => (
          // biome-ignore lint/a11y/useKeyWithClickEvents: the input keeps the focus and handles the keys
          // biome-ignore lint/a11y/useFocusableInteractive: the input keeps the focus and handles the keys
          <li
            key={index}
            id={`command-${index}`}
            // biome-ignore lint/a11y/noNoninteractiveElementToInteractiveRole: ARIA allows a list item to be an option
            role="option"
            aria-disabled={!command.run}
            aria-selected={index === active}
            onPointerMove={() => (position.value = index)}
            onClick={() => run(command)}
          >
            <Icon name={command.icon} />
            <span class="grow">{command.label}</span> <span class="detail">{command.kind}</span>
          </li>
        ))}
      </ul>
      {commands.length === 0 && (
        <p role="status" class="detail">
          No matches.
        </p>
      )}
    </dialog>
  );
}
