// The usual spellings of typed values, as in shared/limits/spellings.py and shared/schedules/recurrence.py.

const TIME = /^(\d\d?)(?:[:.h](\d\d)(?::00)?)?\s*(?:([ap])\.?m\.?)?$/i;
const OCTETS = /^[\da-f]{1,2}([:\- ])(?:[\da-f]{1,2}\1){4}[\da-f]{1,2}$/;
const GROUPS = /^(?:(?:[\da-f]{4}[.-]?){2}[\da-f]{4}|[\da-f]{6}-[\da-f]{6})$/;
const NFS_URL = /^nfs:\/\/([^/:]+|\[[^\]/]+\]):?(\/.*)$/i;

function timeOfDay(text: string): string {
  const [, hours, minutes, half] = TIME.exec(text) ?? [];
  let hour = Number(hours);
  if (half ? hour < 1 || hour > 12 : !minutes) return text;
  if (half) hour = (hour % 12) + (/p/i.test(half) ? 12 : 0);
  return `${String(hour).padStart(2, "0")}:${minutes ?? "00"}`;
}

function macAddress(text: string): string {
  const plain = text.toLowerCase();
  const separator = OCTETS.exec(plain)?.[1];
  const octets = separator ? plain.split(separator) : GROUPS.test(plain) && plain.match(/\w\w/g);
  return octets ? octets.map((octet) => octet.padStart(2, "0")).join(":") : text;
}

const SPELLINGS = {
  name: (text: string) => text,
  time: timeOfDay,
  mac: macAddress,
  location: (text: string) => text.replace(NFS_URL, "$1:$2"),
};
type Kind = keyof typeof SPELLINGS;

/** Return a typed value in the spelling that the pool takes. Invalid text is only trimmed. */
const respell = (kind: Kind, text: string): string => SPELLINGS[kind](text.trim());

/** Return the props for an input whose text is respelled before the browser checks and submits it. */
export const spelled = (kind: Kind) => ({ "data-spelling": kind });

function respellInput({ target: input }: Event) {
  const kind = input instanceof HTMLInputElement && (input.dataset.spelling as Kind | undefined);
  if (!kind || input.value === respell(kind, input.value)) return;
  input.value = respell(kind, input.value);
  input.dispatchEvent(new Event("input", { bubbles: true }));
}

// A name of only spaces becomes empty, which `required` refuses. Text that the user has not edited is kept.
addEventListener("change", respellInput, true);
