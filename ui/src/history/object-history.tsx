// The History tab of an object's panel: the rows of the audit log that concern the object.

import { errorMessage } from "../api/errors";
import type { Ref } from "../api/records";
import { reportFailure } from "../api/tasks";
import { Boundary } from "../boundary";
import { Notice } from "../severity";
import { formatClockSeconds, formatDay, formatDayHeading } from "../time";
import { MomentButton } from "./audit-log";
import { Headline, RoutineWork } from "./audit-table";
import { keyOf, useSearch, type Action } from "./search";
import { actorName } from "./sentences";

export function ObjectHistory({ object }: { object: Ref }) {
  const { page, error, loadMore } = useSearch({ object });
  if (error) return <Notice tone="warning">{errorMessage(error)}</Notice>;
  if (!page) return <p class="detail">Loading events…</p>;
  let day = formatDay(new Date());
  const isNewDay = ({ time }: Action) => {
    const previous = day;
    day = formatDay(new Date(time));
    return day !== previous;
  };
  return (
    <>
      {page.rows.length === 0 && <p class="detail">No {page.end.before && "recent "}events.</p>}
      <ol class="event-list">
        {page.rows.map((row) => (
          <Boundary key={keyOf(row)} as="li">
            {row.row === "action" ? (
              <Entry action={row} isNewDay={isNewDay(row)} />
            ) : (
              <li>
                <span />
                <span />
                <RoutineWork row={row} filter={{ object }} />
              </li>
            )}
          </Boundary>
        ))}
      </ol>
      {page.end.before && (
        <button type="button" onClick={() => void reportFailure("Load events", loadMore())}>
          Load more
        </button>
      )}
    </>
  );
}

const Entry = ({ action, isNewDay }: { action: Action; isNewDay: boolean }) => (
  <li>
    {isNewDay && <h4>{formatDayHeading(new Date(action.time))}</h4>}
    <MomentButton event={action} last={Number(action.last)} format={formatClockSeconds} />
    <span class="actor">{actorName(action)}</span>
    <Headline action={action} />
  </li>
);
