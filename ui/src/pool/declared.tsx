// The pool's settings, as shared/protocol/settings.py declares them: `poe docs` writes declared.json from it.

import { useSignal } from "@preact/signals";
import { past } from "../api/live";
import { attempt, configure } from "../api/tasks";
import { call } from "../api/xenapi";
import { Changeable } from "../changeable";
import { Form, type Values } from "../form";
import { Facts } from "../panel";
import { namingZone } from "../time";
import declared from "./declared.json";
import { pool } from "./view";

type Setting = (typeof declared)[number];

/** Those of the form for alerts. */
export const OF_MAIL = declared.filter(({ key }) => key.includes("mail"));
const OTHERS = declared.filter((setting) => !OF_MAIL.includes(setting));

const SUMMARY_AT = "mail-summary-at";

function shownValue(key: string): string {
  const value = pool.value?.other_config[key] ?? "";
  return key === SUMMARY_AT ? namingZone(value) : value;
}

/** Change what a form says otherwise than the pool; an empty field sets the default. */
export async function saveSettings(wanted: Values, settings: Setting[]): Promise<void> {
  const { ref } = pool.value!;
  for (const { key } of settings) {
    const value = wanted.text(key).trim();
    if (!wanted.has(key) || value === shownValue(key)) continue;
    if (key !== SUMMARY_AT || !value) await configure("pool", ref, key, value);
    // Replaced in one call: a key that is removed and added again would lose its time zone.
    else await call("pool.set_other_config", ref, { ...(await call<object>("pool.get_other_config", ref)), [key]: value });
  }
}

export function SettingField({ setting: { key, takes, choices, default: usual, meaning } }: { setting: Setting }) {
  const value = shownValue(key);
  return (
    <label class="wide">
      {key}
      {choices.length > 0 ? (
        <select name={key} value={value}>
          <option value="">{usual || "default"}</option>
          {choices.filter((choice) => choice !== usual || choice === value).map((choice) => <option key={choice}>{choice}</option>)}
        </select>
      ) : (
        <input name={key} defaultValue={value} placeholder={usual} title={takes} />
      )}
      <span class="detail">{meaning}</span>
    </label>
  );
}

export function Declared() {
  const isBusy = useSignal(false);
  const set = OTHERS.flatMap(({ key }) => (pool.value?.other_config[key] ? [[key, pool.value.other_config[key]]] : []));

  async function submit(values: Values, end: () => void) {
    isBusy.value = true;
    const saved = saveSettings(values, OTHERS).then(end);
    await attempt("Save the settings", saved).finally(() => (isBusy.value = false));
  }

  return (
    <section class="card" aria-label="Settings">
      <h2>Settings</h2>
      <p class="detail">Replicas, restarts, and where VMs run.{set.length === 0 && " All are as vmpool sets them."}</p>
      <Facts facts={Object.fromEntries(set)} />
      <Changeable label="Change settings" to="pool.add_to_other_config">
        {(end, cancel) => (
          <Form onSend={(values) => submit(values, end)}>
            <div class="fields declared">{OTHERS.map((setting) => <SettingField key={setting.key} setting={setting} />)}</div>
            <div class="actions">
              <button class="primary" disabled={!!past.value || isBusy.value}>Save</button>
              {cancel}
            </div>
          </Form>
        )}
      </Changeable>
    </section>
  );
}
