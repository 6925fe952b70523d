// The command palette (Ctrl+K): finds views, objects and actions by name.

import { useSignal } from "@preact/signals";
import { useEffect } from "preact/hooks";
import { pastRecords, records, watchDetails } from "../api/live";
import type { Vm } from "../api/records";
import { isPermitted } from "../api/role";
import { useDialog } from "../dialog";
import { isTimelineOpen } from "../history/moment";
import { Icon, type IconName } from "../icon";
import { toggleTheme } from "../theme";
import {
  appliesTo,
  COMMON_ACTIONS,
  performAction,
  START_ACTIONS,
  whyUnavailable,
} from "../vm/actions";
import { isPaletteOpen, NAVIGATION } from "./navigation";
import { guests, hosts, isCreating, navigate, type Route } from "../model/view";

const RESULTS_MAX = 12;

interface Command {
  label: string;
  /** The kind of result, shown next to the label. */
  kind: string;
  icon: IconName;
  run: () => unknown;
}

const link = (label: string, kind: string, icon: IconName, to: Route): Command => ({
  label,
  kind,
  icon,
  run: () => navigate({ search: "", ...to }),
});

function* globalActions(): Iterable<Command> {
  if (!pastRecords.value && isPermitted("VM.clone"))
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

function* actionsOf(vm: Vm): Iterable<Command> {
  if (vm.power_state === "Running")
    yield link(`Console of ${vm.name_label}`, "Action", "console", {
      view: "vms",
      vm: vm.uuid,
      tab: "console",
    });
  for (const action of [...START_ACTIONS, ...COMMON_ACTIONS]) {
    if (appliesTo(vm, action) && !whyUnavailable(vm, action.operation))
      yield {
        label: `${action.label} ${vm.name_label}`,
        kind: "Action",
        icon: action.icon,
        run: () => performAction(vm, action),
      };
  }
}

/** Yield all commands. Objects precede their actions, so that a name followed by Enter never changes anything. */
function* allCommands(): Iterable<Command> {
  for (const { label, icon, view } of NAVIGATION) yield link(label, "View", icon, { view });
  for (const { name_label, uuid } of hosts.value)
    yield link(name_label, "Host", "host", { view: "hosts", host: uuid });
  for (const { name_label, uuid } of guests.value)
    yield link(name_label, "VM", "vm", { view: "vms", vm: uuid });
  for (const { name_label, uuid } of records.sr.value.values())
    yield link(name_label, "Storage", "storage", { view: "storage", sr: uuid });
  for (const { name_label } of records.network.value.values())
    yield link(name_label, "Network", "network", { view: "networks", search: name_label });
  yield* globalActions();
  for (const vm of guests.value) yield* actionsOf(vm);
}

/** Return the first RESULTS_MAX commands whose label contains every word of `text`. */
function findCommands(text: string): Command[] {
  const words = text.toLowerCase().split(/\s+/);
  const found = [];
  for (const command of allCommands()) {
    const label = command.label.toLowerCase();
    if (words.every((word) => label.includes(word)) && found.push(command) === RESULTS_MAX) break;
  }
  return found;
}

export function Palette() {
  const close = () => {
    isPaletteOpen.value = false;
  };
  const dialog = useDialog(close);
  const text = useSignal("");
  const position = useSignal(0);
  const commands = findCommands(text.value);
  const active = Math.min(position.value, commands.length - 1);
  const run = (command?: Command) => {
    if (!command) return;
    close();
    command.run();
  };
  useEffect(watchDetails, []);

  function handleKey(event: KeyboardEvent) {
    const step = { ArrowDown: 1, ArrowUp: -1 }[event.key];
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
      <ul id="commands" role="listbox" aria-label="Results">
        {commands.map((command, index) => (
          // biome-ignore lint/a11y/useKeyWithClickEvents: the input keeps the focus and handles the keys
          // biome-ignore lint/a11y/useFocusableInteractive: the input keeps the focus and handles the keys
          <li
            key={index}
            id={`command-${index}`}
            // biome-ignore lint/a11y/noNoninteractiveElementToInteractiveRole: ARIA allows a list item to be an option
            role="option"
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
