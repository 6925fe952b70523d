// Alert notification settings for email and webhooks. Secrets are write-only: the pool never returns them.

import { useSignal } from "@preact/signals";
import { pastRecords } from "../api/live";
import { reportFailure } from "../api/tasks";
import { call } from "../api/xenapi";
import { FormDialog, type FormControls } from "../form-dialog";
import { Field, Form, Select, type FormValues } from "../form";
import { PropertyList } from "../panel";
import { MAIL_SETTINGS, SettingField, settingChanges, type Config } from "../pool/general-settings";
import { pool } from "../model/view";
import { useAlertChannels } from "./channels";
import { Card } from "../card";
import { lookUp } from "../untrusted";

/** The email settings that have dedicated fields. The others are under "Advanced". */
const BASIC_KEYS = ["mail-destination", "ssmtp-mailhub", "mail-user", "mail-min-priority"];
const SECRETS = ["mail-password", "webhook-url"];
const SEVERITIES = {
  2: "crashes and failed VM restarts",
  3: "crashes, failed restarts, host and storage failures",
  4: "all alerts",
};

const priorityIn = (config: Config) => config["mail-min-priority"] ?? "4";
const secretNames = () => (pool.value?.other_config["alert-secrets"] ?? "").split(" ");

function save(values: FormValues, shown: Config): Promise<unknown> {
  const changes = settingChanges(values, MAIL_SETTINGS, shown);
  const secrets = SECRETS.map((key) => [key, values.text(key).trim()]).filter(([, value]) => value);
  return secrets.length > 0
    ? call("pool.set_alert_secrets", Object.fromEntries(secrets), ...changes.parameters)
    : changes.apply();
}

function NotificationsForm({ close, cancel }: FormControls) {
  const outcome = useSignal<Record<string, string> | null>(null);
  const isBusy = useSignal(false);
  // The settings when the form was opened, or last saved.
  const shown = useSignal(pool.value!.other_config);
  const config = shown.value;
  const storedSecrets = secretNames();
  const priority = priorityIn(config);
  const hasWebhook = storedSecrets.includes("webhook-url");

  function perform(title: string, action: () => Promise<void>) {
    isBusy.value = true;
    outcome.value = null;
    return reportFailure(title, action()).finally(() => (isBusy.value = false));
  }

  function submit(values: FormValues, form: HTMLFormElement) {
    return perform("Save notification settings", async () => {
      await save(values, config);
      shown.value = await call("pool.get_other_config", pool.value!.ref);
      for (const field of form.querySelectorAll<HTMLInputElement>("[data-secret]"))
        field.value = "";
      if (values.has("test")) outcome.value = await call("pool.send_test_alert");
      else close();
    });
  }

  return (
    <Form kind="notifications" onValues={submit}>
      <div class="fields">
        <Field
          label="Email recipients"
          name="mail-destination"
          defaultValue={config["mail-destination"]}
          placeholder="a@example.org"
        />
        <Field
          label="SMTP server"
          name="ssmtp-mailhub"
          defaultValue={config["ssmtp-mailhub"]}
          placeholder="server:587"
        />
      </div>
      <div class="fields">
        <Field label="User" name="mail-user" defaultValue={config["mail-user"]} />
        <SecretField
          name="mail-password"
          label="Password"
          isStored={storedSecrets.includes("mail-password")}
        />
        <Select
          isWide
          label="Severity"
          name="mail-min-priority"
          initial={priority}
          options={Object.entries({
            [priority]: `priority ${priority} and more urgent`,
            ...SEVERITIES,
          })}
        />
      </div>
      <div class="fields">
        <SecretField
          name="webhook-url"
          label="Webhook"
          isStored={hasWebhook}
          placeholder="https://"
        />
      </div>
      <details>
        <summary>Advanced</summary>
        <div class="fields setting-fields">
          {MAIL_SETTINGS.filter(({ key }) => !BASIC_KEYS.includes(key)).map((setting) => (
            <SettingField key={setting.key} setting={setting} shown={config} />
          ))}
        </div>
      </details>
      {outcome.value && <TestResult outcome={outcome.value} />}
      <div class="buttons reversed">
        <button type="submit" class="primary" disabled={!!pastRecords.value || isBusy.value}>
          Save
        </button>
        <button type="submit" name="test" disabled={!!pastRecords.value || isBusy.value}>
          Save and send test
        </button>
        {hasWebhook && (
          <button
            type="button"
            disabled={!!pastRecords.value || isBusy.value}
            onClick={() =>
              perform("Remove webhook", () => call("pool.set_alert_secrets", { "webhook-url": "" }))
            }
          >
            Remove webhook
          </button>
        )}
        {cancel}
      </div>
    </Form>
  );
}

export function Notifications() {
  const config = pool.value?.other_config ?? {};
  const [priority, hasWebhook] = [priorityIn(config), secretNames().includes("webhook-url")];
  const channels = useAlertChannels();
  const inFile = channels?.filter(({ source }) => source === "file") ?? [];
  const problem = channels?.find((channel) => channel.problem)?.problem;
  const edit = (
    <FormDialog label="Edit notifications" method="pool.set_alert_secrets" isWide>
      {(close, cancel) => <NotificationsForm close={close} cancel={cancel} />}
    </FormDialog>
  );
  return (
    <Card title="Notifications" icon="alert" aside={edit}>
      <p class="detail">
        Alerts are sent by email or webhook. Alerts that occur together are combined into one
        notification.
      </p>
      {channels?.length === 0 && <p>No notifications are configured.</p>}
      {problem && <p class="attention">{problem}</p>}
      <PropertyList
        properties={{
          "Email recipients": config["mail-destination"],
          "SMTP server": config["mail-destination"] && (config["ssmtp-mailhub"] || "not set"),
          Severity: config["mail-destination"] && lookUp(SEVERITIES, priority),
          Webhook: hasWebhook && "configured",
          "In channels.toml": inFile.map(({ name, kind }) => `${name} (${kind})`).join(", "),
        }}
      />
    </Card>
  );
}

function TestResult({ outcome }: { outcome: Record<string, string> }) {
  const channels = Object.entries(outcome);
  return (
    <ul role="status">
      {channels.length === 0 && <li>No notifications are configured.</li>}
      {channels.map(([name, error]) => (
        <li key={name} class={error && "problem"}>
          {name}: {error || "sent"}
        </li>
      ))}
    </ul>
  );
}

function SecretField({
  isStored,
  placeholder,
  ...field
}: {
  name: string;
  label: string;
  isStored: boolean;
  placeholder?: string;
}) {
  return (
    <Field
      {...field}
      data-secret
      type="password"
      autocomplete="new-password"
      placeholder={isStored ? "set; type to replace" : placeholder}
    />
  );
}
