// Who is sent alerts, by mail and by a webhook. What is secret is sent to the pool, and never comes back.

import { useSignal } from "@preact/signals";
import { past } from "../api/live";
import { report } from "../api/tasks";
import { call } from "../api/xenapi";
import { Changeable } from "../changeable";
import { Field, Form, Select, type Values } from "../form";
import { Facts } from "../panel";
import { OF_MAIL, SettingField, saveSettings } from "./declared";
import { pool } from "./view";

/** Settings with a field of their own; all others of mail are under "More". */
const SHOWN = ["mail-destination", "ssmtp-mailhub", "mail-user", "mail-min-priority"];
const SECRETS = ["mail-password", "webhook-url"];
const URGENCIES = { 2: "crashes, and VMs that did not restart", 3: "also hosts and storage that fail", 4: "all alerts" };

async function save(wanted: Values): Promise<void> {
  await saveSettings(wanted, OF_MAIL);
  const secrets = SECRETS.map((key) => [key, wanted.text(key).trim()]).filter(([, value]) => value);
  if (secrets.length > 0) await call("pool.set_alert_secrets", Object.fromEntries(secrets));
}

export function Alerts() {
  const outcome = useSignal<Record<string, string> | null>(null);
  const isBusy = useSignal(false);
  const config = pool.value?.other_config ?? {};
  const kept = (config["alert-secrets"] ?? "").split(" ");
  const priority = config["mail-min-priority"] ?? "4";
  const hasWebhook = kept.includes("webhook-url");

  function act(title: string, work: () => Promise<void>) {
    isBusy.value = true;
    outcome.value = null;
    work().catch((error) => report(title, error)).finally(() => (isBusy.value = false));
  }

  function submit(values: Values, form: HTMLFormElement, end: () => void) {
    act("Save who is sent alerts", async () => {
      await save(values);
      form.querySelectorAll<HTMLInputElement>("[data-secret]").forEach((field) => (field.value = ""));
      if (values.has("test")) outcome.value = await call<Record<string, string>>("pool.send_test_alert");
      else end();
    });
  }

  return (
    <section class="card" aria-label="Notifications">
      <h2>Notifications</h2>
      <p class="detail">Sent to people while they are elsewhere: what happens together comes as one message.</p>
      {!config["mail-destination"] && !hasWebhook && <p>Nobody is sent alerts yet.</p>}
      <Facts
        facts={{
          "Mail to": config["mail-destination"],
          "Mail server": config["mail-destination"] && (config["ssmtp-mailhub"] || "none yet"),
          Sent: config["mail-destination"] && URGENCIES[Number(config["mail-min-priority"] ?? 4) as keyof typeof URGENCIES],
          Webhook: hasWebhook && "is set",
        }}
      />
      <Changeable label="Change notifications" to="pool.set_alert_secrets">
        {(end, cancel) => (
          <Form onSend={(values, form) => submit(values, form, end)}>
            <div class="fields">
              <Field label="Mail to" name="mail-destination" defaultValue={config["mail-destination"]} placeholder="a@example.org" />
              <Field label="Mail server" name="ssmtp-mailhub" defaultValue={config["ssmtp-mailhub"]} placeholder="server:587" />
            </div>
            <div class="fields">
              <Field label="User" name="mail-user" defaultValue={config["mail-user"]} />
              <Secret name="mail-password" label="Password" isKept={kept.includes("mail-password")} />
              <Select isWide label="Send" name="mail-min-priority" value={priority} options={Object.entries({ [priority]: `priority ${priority} and more urgent`, ...URGENCIES })} />
            </div>
            <div class="fields">
              <Secret name="webhook-url" label="Webhook" isKept={hasWebhook} placeholder="https://" />
            </div>
            <details>
              <summary>More</summary>
              <div class="fields declared">
                {OF_MAIL.filter(({ key }) => !SHOWN.includes(key)).map((setting) => <SettingField key={setting.key} setting={setting} />)}
              </div>
            </details>
            <div class="actions">
              <button class="primary" disabled={!!past.value || isBusy.value}>Save</button>
              <button name="test" disabled={!!past.value || isBusy.value}>Save, and send one now</button>
              {hasWebhook && (
                <button
                  type="button"
                  disabled={!!past.value || isBusy.value}
                  onClick={() => act("Remove the webhook", () => call("pool.set_alert_secrets", { "webhook-url": "" }))}
                >
                  Remove the webhook
                </button>
              )}
              {cancel}
            </div>
          </Form>
        )}
      </Changeable>
      {outcome.value && <Outcome outcome={outcome.value} />}
    </section>
  );
}

function Outcome({ outcome }: { outcome: Record<string, string> }) {
  const channels = Object.entries(outcome);
  return (
    <ul role="status">
      {channels.length === 0 && <li>Nobody is sent anything yet.</li>}
      {channels.map(([name, why]) => <li key={name} class={why && "problem"}>{name}: {why || "sent"}</li>)}
    </ul>
  );
}

function Secret({ isKept, placeholder, ...field }: { name: string; label: string; isKept: boolean; placeholder?: string }) {
  return <Field {...field} data-secret type="password" autocomplete="new-password" placeholder={isKept ? "set; type to replace it" : placeholder} />;
}
