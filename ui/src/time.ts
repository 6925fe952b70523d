// Date and time formatting. All times that the web UI shows are formatted here, with their time zone; this is enforced
// by tests/test_time_formats.py. Timestamps use the browser's time zone, and schedules use their own.

type Options = Intl.DateTimeFormatOptions;

const DAY: Options = { year: "numeric", month: "short", day: "numeric" };
const MINUTE: Options = { hour: "numeric", minute: "2-digit" };
const SECOND: Options = { ...MINUTE, second: "2-digit" };
const ZONE: Options = { timeZoneName: "short" };

/**
 * Return a function that formats a date, or returns "" if it is invalid. The slow Intl formatter is created on first
 * use.
 */
function formatter(options: Options): (moment: Date) => string {
  let cached: Intl.DateTimeFormat | undefined;
  return (moment) => {
    if (Number.isNaN(moment.getTime())) return "";
    cached ??= new Intl.DateTimeFormat(undefined, options);
    return cached.format(moment);
  };
}

/** Return a function that formats a date with a time and its zone. It omits the current year. */
function momentFormatter(time: Options): (moment: Date) => string {
  const [full, short] = [
    formatter({ ...DAY, ...time, ...ZONE }),
    formatter({ ...DAY, year: undefined, ...time, ...ZONE }),
  ];
  return (moment) => (moment.getFullYear() === new Date().getFullYear() ? short : full)(moment);
}

/** Format the date, time and time zone. */
export const formatMoment = momentFormatter(MINUTE);
/** Format the date, time with seconds, and time zone. */
export const formatInstant = momentFormatter(SECOND);
/** Format the time and time zone, for contexts in which the date is evident. */
export const formatClock = formatter({ ...MINUTE, ...ZONE });
export const formatClockSeconds = formatter({ ...SECOND, ...ZONE });
/** Format the date without a time. */
export const formatDay = formatter(DAY);
export const formatDayHeading = formatter({ dateStyle: "full" });
/** Format the weekday, time and time zone, for moments within the next week. */
export const formatWeekdayTime = formatter({ weekday: "short", ...MINUTE, ...ZONE });
export const formatMonthHeading = formatter({ year: "numeric", month: "long" });
export const formatWeekday = formatter({ weekday: "narrow" });
const formatShortDay = formatter({ month: "short", day: "numeric" });
const formatMonth = formatter({ month: "short" });
const formatTick = formatter(MINUTE);

/** Format the time if the moment is today, otherwise the date. */
export const formatTimeOrDate = (time: Date): string =>
  formatDay(time) === formatDay(new Date()) ? formatClock(time) : formatShortDay(time);

const DAY_S = 86_400;
const MONTH_S = 30 * DAY_S;

/**
 * Return the labels of a time axis with ticks at the Unix timestamps `ticksS`, `stepS` seconds apart. Ticks less than a
 * day apart show times, and the middle one includes the time zone; other ticks show dates or months.
 */
export function formatAxis(ticksS: number[], stepS: number): string[] {
  const formatAt = (index: number) => {
    if (stepS >= DAY_S) return stepS < MONTH_S ? formatShortDay : formatMonth;
    return index === (ticksS.length - 1) >> 1 ? formatClock : formatTick;
  };
  return ticksS.map((seconds, index) => formatAt(index)(new Date(1_000 * seconds)));
}

const ZONE_SUFFIX = / ([A-Za-z]\S*)$/;

/** Return the time zone of a setting such as "Mon-Fri 07:00 Europe/Berlin", or "UTC" if it names none. */
export const zoneOf = (text: string): string => ZONE_SUFFIX.exec(text)?.[1] ?? "UTC";
/** Return a time setting such as "07:00" with its time zone appended ("07:00 UTC"). An empty setting stays empty. */
export const withExplicitZone = (text = ""): string =>
  text && `${text.replace(ZONE_SUFFIX, "").trimEnd()} ${zoneOf(text)}`;
