// Lists the objects that the pool would lose with an SR or a host.

import { FirstItems } from "../first-items";
import type { Loss } from "../host/shown-plan";

const LINES_PER_PAGE = 20;

/** A list that shows its first lines, and ten times as many after each click. */
export const ObjectList = ({ texts }: { texts: string[] }) => (
  <ul>
    <FirstItems
      count={LINES_PER_PAGE}
      items={texts.map((text, index) => <li key={index}>{text}</li>)}
    />
  </ul>
);

/** Return the reason why the pool would refuse one of these losses, or "". */
export const blockerOf = (losses: Loss[]): string =>
  losses.find(({ blocker }) => blocker)?.blocker ?? "";

export const Losses = ({ losses }: { losses: Loss[] }) =>
  losses.length > 0 ? (
    <div class="problem">
      <p>The pool will lose:</p>
      <ObjectList texts={losses.map(({ text }) => text)} />
      {blockerOf(losses) && <p>The pool refuses this, because {blockerOf(losses)}.</p>}
    </div>
  ) : null;
