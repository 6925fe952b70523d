// The actions of an object, as data. Its buttons, its menu and the command palette all show the same list.

import type { ComponentType } from "preact";
import { Icon, type IconName } from "./icon";
import { Menu } from "./menu";

export interface ObjectAction {
  label: string;
  icon: IconName;
  run: () => unknown;
  /** Why the action is not possible now, or "" if it is. */
  blocker?: string;
  /** The tooltip of a possible action. */
  hint?: string;
  style?: "primary" | "danger";
  /** Whether the action has its own button, instead of an entry in the menu. */
  isButton?: boolean;
}

/** Return the actions of a list whose entries have conditions. */
export const offered = <Action extends ObjectAction>(actions: (Action | false | undefined)[]) =>
  actions.filter((action) => !!action);

export const ActionButton = ({ label, icon, run, blocker, hint, style }: ObjectAction) => (
  <button
    type="button"
    class={style}
    disabled={!!blocker}
    title={blocker || hint}
    onClick={() => void run()}
  >
    <Icon name={icon} />
    {label}
  </button>
);

/** The buttons of some actions, and a menu with the others. The dangerous entries are last. */
export function ActionBar<Action extends ObjectAction>({
  actions,
  Button = ActionButton,
}: {
  actions: Action[];
  Button?: ComponentType<Action>;
}) {
  const render = (isIncluded: (action: Action) => unknown) =>
    actions.filter(isIncluded).map((action) => <Button key={action.label} {...action} />);
  return (
    <>
      {render(({ isButton }) => isButton)}
      <Menu label="More">
        {render(({ isButton, style }) => !isButton && style !== "danger")}
        <hr />
        {render(({ isButton, style }) => !isButton && style === "danger")}
      </Menu>
    </>
  );
}
