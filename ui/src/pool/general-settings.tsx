// The pool settings declared in shared/protocol/settings.py, from which `poe docs` generates declared.json.

import { useSignal } from "@preact/signals";
import { pastRecords } from "../api/live";
import { reportFailure, setOtherConfig } from "../api/tasks";
import { call } from "../api/xenapi";
import { FormDialog } from "../form-dialog";
import { Form, Options, type Option, type FormValues } from "../form";
import { PropertyList } from "../panel";
import { withExplicitZone } from "../time";
import declared from "./declared.json";
import { pool } from "./view";
import { Card } from "../card";

type Setting = (typeof declared)[number];

/** The settings that belong to the notification form. */
export const MAIL_SETTINGS = declared.filter(({ key }) => key.includes("mail"));
const GENERAL_SETTINGS = declared.filter((setting) => !MAIL_SETTINGS.includes(setting));

/** The titles of the settings. A setting without a title is labelled with its key alone. */
const TITLES: Record<string, string> = {
  "return-after-s": "Failback delay",
  balance: "Load balancing",
  "balance-above": "Overload threshold",
  "guests-at-host-stop": "VMs at host shutdown",
  "ha-storm-share": "Mass failure threshold",
  "replication-every-s": "Replication interval",
  "replication-rate-mib": "Replication rate",
  "replication-keep-days": "Replica retention",
  "replication-keep-lost-days": "Lost disk retention",
  "site-replication-mbit": "Remote replication rate",
  "backup-mbit": "Backup rate",
  "backup-scrub-mbit": "Scrub rate",
  "parallel-disks": "Concurrent disks",
  "parallel-copies": "Concurrent VMs",
  "site-replica-keep-hours": "Minimum retention",
  "site-handover": "Switchover requests",
  "maintenance-window": "Maintenance window",
  "filesystem-full-percent": "File system alert",
  "mail-sender": "Sender",
  "mail-security": "Encryption",
  "mail-summary-at": "Daily summary",
};

const SUMMARY_AT = "mail-summary-at";

function shownValue(key: string): string {
  const value = pool.value?.other_config[key] ?? "";
  return key === SUMMARY_AT ? withExplicitZone(value) : value;
}

/**
 * Save the form values that differ from the pool's settings. An empty field restores the default.
 * Settings that the form has no field for are unchanged.
 */
export async function saveSettings(values: FormValues, settings: Setting[]): Promise<void> {
  const { ref } = pool.value!;
  for (const { key } of settings) {
    const value = values.text(key).trim();
    if (!values.has(key) || value === shownValue(key)) continue;
    if (key !== SUMMARY_AT || !value) await setOtherConfig("pool", ref, key, value);
    // Replaced in one call: a key that is removed and added again would lose its time zone.
    else await call("pool.set_other_config", ref, { ...(await call<object>("pool.get_other_config", ref)), [key]: value });
  }
}

export function SettingField({ setting: { key, takes, choices, default: defaultValue, meaning } }: { setting: Setting }) {
  const value = shownValue(key);
  return (
    <label class="wide">
      <span>{TITLES[key]} <code>{key}</code></span>
      {choices.length > 0 ? (
        <select name={key}>
          <Options initial={value} of={[["", defaultValue || "default"], ...choices.filter((choice) => choice !== defaultValue || choice === value).map((choice): Option => [choice, choice])]} />
        </select>
      ) : (
        <input name={key} defaultValue={value} placeholder={defaultValue} title={takes} />
      )}
      <span class="detail">{meaning}</span>
    </label>
  );
}

export function GeneralSettings() {
  const isBusy = useSignal(false);
  const customized = GENERAL_SETTINGS.flatMap(({ key }) => (pool.value?.other_config[key] ? [[TITLES[key] ?? key, pool.value.other_config[key]]] : []));

  async function submit(values: FormValues, close: () => void) {
    isBusy.value = true;
    const saved = saveSettings(values, GENERAL_SETTINGS).then(close);
    await reportFailure("Save settings", saved).finally(() => (isBusy.value = false));
  }

  const edit = (
    <FormDialog label="Edit settings" method="pool.add_to_other_config" isWide>
      {(close, cancel) => (
        <Form onValues={(values) => submit(values, close)}>
          <div class="fields setting-fields">{GENERAL_SETTINGS.map((setting) => <SettingField key={setting.key} setting={setting} />)}</div>
          <div class="buttons">
            {cancel}
            <button class="primary" disabled={!!pastRecords.value || isBusy.value}>Save</button>
          </div>
        </Form>
      )}
    </FormDialog>
  );
  return (
    <Card title="Settings" icon="settings" aside={edit}>
      <p class="detail">Replication, restart and placement settings.{customized.length === 0 && " All settings have their default values."}</p>
      <PropertyList properties={Object.fromEntries(customized)} />
    </Card>
  );
}
