// The fields for files, times of day, weekdays and dates. They look the same in all browsers.

import { useSignal } from "@preact/signals";
import type { InputHTMLAttributes } from "preact";
import { Checkbox, Field } from "./form";
import { Icon, IconButton } from "./icon";
import { Menu } from "./menu";
import { formatBytes } from "./model/view";
import { formatDayHeading, formatMonthHeading, formatWeekday } from "./time";
import { spelled } from "./spellings";

/** A field for files. The invisible input covers the box, so the browser handles clicks, keys and dropped files. */
export function FileField({
  label,
  onChoice,
  ...input
}: {
  label: string;
  name: string;
  accept?: string;
  required?: boolean;
  onChoice?: () => void;
}) {
  const files = useSignal<File[]>([]);
  return (
    <label class="file-field">
      <Icon name="upload" />
      {label}
      <span class="detail">
        {files.value.map(({ name, size }) => `${name} (${formatBytes(size)})`).join(", ") ||
          "Drop files here, or click to choose them."}
      </span>
      <input
        type="file"
        multiple
        {...input}
        onChange={(event) => {
          files.value = [...event.currentTarget.files!];
          onChoice?.();
        }}
      />
    </label>
  );
}

const HOURS = Array.from({ length: 24 }, (_, hour) => `${String(hour).padStart(2, "0")}:00`);

/** A field for a time of day in the 24-hour format in which schedules are displayed. */
export function TimeField(
  field: { label: string } & Pick<InputHTMLAttributes, "name" | "required" | "defaultValue">,
) {
  return (
    <>
      <Field
        {...field}
        {...spelled("time")}
        list="hours"
        autocomplete="off"
        placeholder="HH:MM"
        pattern="([01]\d|2[0-3]):[0-5]\d"
        title="Enter a time from 00:00 to 23:59."
      />
      <datalist id="hours">
        {HOURS.map((time) => (
          <option key={time} value={time} />
        ))}
      </datalist>
    </>
  );
}

export const DAYS = ["Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday", "Sunday"];

/** A checkbox for each weekday, of which at least one must be selected. Their name is "day". */
export function DaysField({ days }: { days: string[] }) {
  const count = useSignal(days.length);
  return (
    <div class="row wrapping" role="group" aria-label="Days">
      {DAYS.map((day, index) => (
        <Checkbox
          key={day}
          name="day"
          value={day}
          defaultChecked={days.includes(day)}
          required={index === 0 && count.value === 0}
          onChange={(event) => (count.value += event.currentTarget.checked ? 1 : -1)}
        >
          {day.slice(0, 3)}
        </Checkbox>
      ))}
    </div>
  );
}

const DATE = /^\d{4}-\d\d-\d\d$/;
const WEEKS_SHOWN = 6;

/** Return the local date as YYYY-MM-DD. */
const dateText = (day: Date) =>
  new Date(Date.UTC(day.getFullYear(), day.getMonth(), day.getDate())).toISOString().slice(0, 10);

interface DateProps {
  /** The date as YYYY-MM-DD, or "". */
  value: string;
  onPick: (date: string) => void;
}

/** A text field for a date, with a calendar. `onPick` is called when the text is a complete date or is empty. */
export function DateField({ label, value, onPick }: DateProps & { label: string }) {
  const enter = (text: string) => (text === "" || DATE.test(text)) && onPick(text);
  const typed = useSignal({ text: value, value });
  return (
    <span class="date-field">
      <input
        aria-label={label}
        placeholder="YYYY-MM-DD"
        value={typed.value.value === value ? typed.value.text : value}
        onInput={({ currentTarget: { value: text } }) => {
          typed.value = { text, value: text === "" || DATE.test(text) ? text : value };
          enter(text);
        }}
      />
      <Menu label="Calendar" icon="calendar">
        <Calendar
          key={value}
          value={value}
          onPick={(date) => {
            typed.value = { text: date, value: date };
            onPick(date);
          }}
        />
      </Menu>
    </span>
  );
}

function Calendar({ value, onPick }: DateProps) {
  const offset = useSignal(0);
  const picked = new Date(`${value}T00:00`);
  const base = Number.isNaN(picked.getTime()) ? new Date() : picked;
  const month = new Date(base.getFullYear(), base.getMonth() + offset.value);
  const firstMonday = 1 - ((month.getDay() + 6) % 7);
  const days = Array.from(
    { length: 7 * WEEKS_SHOWN },
    (_, index) => new Date(month.getFullYear(), month.getMonth(), firstMonday + index),
  );
  const move = (months: number) => (event: Event) => {
    event.stopPropagation(); // the menu stays open
    offset.value += months;
  };
  return (
    <div class="calendar">
      <IconButton icon="previous" label="Previous month" onClick={move(-1)} />
      <strong aria-live="polite">{formatMonthHeading(month)}</strong>
      <IconButton icon="next" label="Next month" onClick={move(1)} />
      {days.slice(0, 7).map((day) => (
        <span key={day.getDay()} class="detail" aria-hidden="true">
          {formatWeekday(day)}
        </span>
      ))}
      {days.map((day) => (
        <button
          type="button"
          key={dateText(day)}
          class={day.getMonth() === month.getMonth() ? undefined : "outside"}
          aria-label={formatDayHeading(day)}
          aria-pressed={dateText(day) === value}
          aria-current={dateText(day) === dateText(new Date()) ? "date" : undefined}
          onClick={() => onPick(dateText(day))}
        >
          {day.getDate()}
        </button>
      ))}
      <button type="button" class="any-date" onClick={() => onPick("")}>
        Any date
      </button>
    </div>
  );
}

const SUGGESTIONS_MAX = 200;

/** The distinct values that the browser suggests in the fields whose `list` is `id`. */
export const Suggestions = ({ id, values }: { id: string; values: string[] }) => (
  <datalist id={id}>
    {[...new Set(values)]
      .sort()
      .slice(0, SUGGESTIONS_MAX)
      .map((value) => (
        <option key={value} value={value} />
      ))}
  </datalist>
);
