// The pool settings declared in shared/settings/definitions.py, from which `poe docs` generates declared.json.

import { Changes } from "../api/changes";
import { useSignal } from "@preact/signals";
import { records } from "../api/live";
import { reportFailure } from "../api/tasks";
import { FormDialog, type FormControls } from "../form-dialog";
import { Form, Options, type Option, type FormValues } from "../form";
import { PropertyList } from "../panel";
import { withExplicitZone } from "../time";
import declared from "./declared.json";
import { pool } from "../model/view";
import { Card } from "../card";
import { lookUp } from "../untrusted";

/** The pool's other_config. */
export type Config = Record<string, string>;
type Setting = (typeof declared)[number];

/** The settings that belong to the notification form. */
export const MAIL_SETTINGS = declared.filter(({ key }) => key.includes("mail"));
const GENERAL_SETTINGS = declared.filter((setting) => !MAIL_SETTINGS.includes(setting));

const MIGRATION_NETWORK = "xo:migrationNetwork";

/** The titles and units of the settings, by section. A setting that is missing here is shown under "Other", with its key. */
const SECTIONS: Record<string, Record<string, [title: string, unit?: string]>> = {
  "Placement and restarts": {
    balance: ["Load balancing"],
    "balance-above": ["Overload threshold", "%"],
    "return-after-s": ["Failback delay", "seconds"],
    "guests-at-host-stop": ["VMs at host shutdown"],
    "ha-storm-share": ["Mass failure threshold", "%"],
    "ha-storage-loss": ["Storage loss response"],
    "ha-storage-loss-delay-s": ["Storage loss delay", "seconds"],
  },
  Migration: {
    [MIGRATION_NETWORK]: ["Migration network"],
    "evacuation-moves-disks": ["Unattended disk moves"],
    "migration-rate-mib": ["Migration rate", "MiB/s"],
    "migration-stall-timeout-s": ["Stall timeout", "seconds"],
  },
  Networks: { "nic-connections": ["Connections of a filtered NIC"] },
  Storage: { "live-pull": ["Live merge of the last image"] },
  "Replication to other hosts": {
    "replication-every-s": ["Replication interval", "seconds"],
    "replication-rate-mib": ["Replication rate", "MiB/s"],
    "replication-keep-days": ["Replica retention", "days"],
    "replication-keep-lost-days": ["Lost disk retention", "days"],
  },
  "Backups and other pools": {
    "backup-mbit": ["Backup rate", "Mbit/s"],
    "backup-scrub-mbit": ["Scrub rate", "Mbit/s"],
    "parallel-disks": ["Concurrent disks"],
    "parallel-copies": ["Concurrent VMs"],
    "site-replication-mbit": ["Remote replication rate", "Mbit/s"],
    "site-replica-keep-hours": ["Minimum retention", "hours"],
    "site-handover": ["Switchover requests"],
  },
  Alerts: {
    "filesystem-full-percent": ["File system alert", "%"],
    "maintenance-window": ["Maintenance window"],
    "mail-sender": ["Sender"],
    "mail-security": ["Encryption"],
    "mail-summary-at": ["Daily summary"],
  },
};
const sectionOf = ({ key }: Setting) =>
  Object.keys(SECTIONS).find((section) => Object.hasOwn(lookUp(SECTIONS, section)!, key)) ??
  "Other";
const titleOf = (setting: Setting) =>
  lookUp(lookUp(SECTIONS, sectionOf(setting)), setting.key) ?? [setting.key];

/** The settings that the card shows even if they have their default values. */
const MAIN_KEYS = ["balance", "return-after-s", "guests-at-host-stop"];

const CHOICE_LABELS: Record<string, string> = {
  auto: "Automatic",
  shutdown: "Shut down",
  starttls: "STARTTLS",
  tls: "TLS",
  offered: "STARTTLS if offered",
};
const labelOf = (choice: string) =>
  lookUp(CHOICE_LABELS, choice) ?? choice.charAt(0).toUpperCase() + choice.slice(1);

/** Return the options of a setting that is chosen from a list, including its `value`. Empty for any other setting. */
function optionsFor({ key, choices, default: defaultValue }: Setting, value: string): Option[] {
  if (key === MIGRATION_NETWORK) {
    const networks = [...records.network.value.values()].map(
      ({ uuid, name_label, bridge }): Option => [uuid, name_label || bridge],
    );
    // Without an option for a network that has not been loaded, saving would clear the setting.
    if (value && !networks.some(([uuid]) => uuid === value)) networks.push([value, value]);
    return [["", "Management network"], ...networks];
  }
  const others = choices.filter((choice) => choice !== defaultValue || choice === value);
  return choices.length > 0
    ? [
        ["", labelOf(defaultValue || "default")],
        ...others.map((choice): Option => [choice, labelOf(choice)]),
      ]
    : [];
}

const SUMMARY_AT = "mail-summary-at";

/** The settings that the pool stores as fractions and the form shows as percentages, each with its lowest percentage. */
const PERCENT_MINIMUMS: Record<string, number> = { "balance-above": 50, "ha-storm-share": 0 };

/** Multiply a number in text form, without the rounding errors of floating point. Empty text stays empty. */
const scale = (text: string, factor: number) =>
  text && String(Number((Number(text) * factor).toPrecision(12)));

/**
 * Return the value of a setting's field. A text field shows the default of a setting that is not
 * set; a list has an option for it.
 */
function shownValue({ key, choices, default: defaultValue }: Setting, config: Config): string {
  const value = lookUp(config, key) || (choices.length > 0 ? "" : defaultValue);
  return key === SUMMARY_AT
    ? withExplicitZone(value)
    : Object.hasOwn(PERCENT_MINIMUMS, key)
      ? scale(value, 100)
      : value;
}

/**
 * Return the changes for the form values that differ from `shown`, the settings when the form was opened. An empty
 * field restores the default. Settings that the form has no field for are unchanged.
 */
export function settingChanges(values: FormValues, settings: Setting[], shown: Config): Changes {
  const changes = new Changes();
  for (const setting of settings) {
    const { key } = setting;
    const text = values.text(key).trim();
    if (!values.has(key) || text === shownValue(setting, shown)) continue;
    const value = Object.hasOwn(PERCENT_MINIMUMS, key) ? scale(text, 0.01) : text;
    changes.setKey("pool", pool.value!.ref, `other_config:${key}`, lookUp(shown, key), value);
  }
  return changes;
}

export function SettingField({ setting, shown }: { setting: Setting; shown: Config }) {
  const { key, takes, default: defaultValue, meaning } = setting;
  const [title, unit] = titleOf(setting);
  const value = shownValue(setting, shown);
  const options = optionsFor(setting, value);
  return (
    // biome-ignore lint/a11y/noLabelWithoutControl: each branch has a control
    <label class="wide">
      {" "}
      <span title={`Key for the CLI: ${key}`}>
        {title}
        {unit && ` (${unit})`}
      </span>
      {options.length > 0 ? (
        <select name={key}>
          <Options initial={value} of={options} />
        </select>
      ) : Object.hasOwn(PERCENT_MINIMUMS, key) ? (
        <input
          name={key}
          type="number"
          min={lookUp(PERCENT_MINIMUMS, key)}
          max="100"
          step="any"
          defaultValue={value}
          placeholder={scale(defaultValue, 100)}
        />
      ) : (
        <input name={key} defaultValue={value} placeholder={defaultValue} title={takes} />
      )}
      <span class="detail">{meaning}.</span>
    </label>
  );
}

function SettingsForm({ close, cancel }: FormControls) {
  const { value: shown } = useSignal(pool.value!.other_config);
  const save = (values: FormValues) => settingChanges(values, GENERAL_SETTINGS, shown).apply();
  return (
    <Form
      kind="pool-settings"
      onValues={(values) => reportFailure("Save settings", save(values).then(close))}
    >
      {[...Map.groupBy(GENERAL_SETTINGS, sectionOf)].map(([section, settings]) => (
        <div key={section} class="form-section">
          <h3>{section}</h3>
          <div class="fields setting-fields">
            {settings.map((setting) => (
              <SettingField key={setting.key} setting={setting} shown={shown} />
            ))}
          </div>
        </div>
      ))}
      <div class="buttons">
        {cancel}
        <button type="submit" class="primary">
          Save
        </button>
      </div>
    </Form>
  );
}

export function GeneralSettings() {
  const shown = GENERAL_SETTINGS.flatMap((setting) => {
    const value =
      lookUp(pool.value?.other_config, setting.key) ||
      (MAIN_KEYS.includes(setting.key) ? setting.default : "");
    const [title, unit = ""] = titleOf(setting);
    return value
      ? [
          [
            title,
            optionsFor(setting, value).find(([choice]) => choice === value)?.[1] ??
              `${shownValue(setting, pool.value?.other_config ?? {})} ${unit.replace("seconds", "s")}`,
          ],
        ]
      : [];
  });

  const edit = (
    <FormDialog
      label="Edit settings"
      title="Pool settings"
      method="pool.add_to_other_config"
      isWide
    >
      {(close, cancel) => <SettingsForm close={close} cancel={cancel} />}
    </FormDialog>
  );
  return (
    <Card title="Settings" icon="settings" aside={edit}>
      <PropertyList properties={Object.fromEntries(shown)} />
      <p class="detail">All other settings have their default values.</p>
    </Card>
  );
}
