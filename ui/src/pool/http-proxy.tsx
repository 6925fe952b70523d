// The dialog for the pool's outbound HTTP proxy. Its password is write-only.

import { useSignal } from "@preact/signals";
import { pastRecords } from "../api/live";
import { reportFailure } from "../api/tasks";
import { call } from "../api/xenapi";
import { FormDialog, type FormControls } from "../form-dialog";
import { Field, Form, type FormValues } from "../form";
import { pool } from "../model/view";
import { lookUp } from "../untrusted";

const KEYS = ["url", "user", "password", "exceptions"];

export function EditHttpProxy() {
  return (
    <FormDialog label="Edit HTTP proxy" method="pool.set_http_proxy">
      {(close, cancel) => <ProxyForm close={close} cancel={cancel} />}
    </FormDialog>
  );
}

function ProxyForm({ close, cancel }: FormControls) {
  // The settings when the form was opened: only fields that differ from them are saved.
  const { value: shown } = useSignal(pool.value!.http_proxy);
  const { url, user, exceptions } = shown;

  async function save(values: FormValues) {
    const edited = KEYS.filter((key) => values.text(key) !== (lookUp(shown, key) ?? ""));
    const changes = Object.fromEntries(edited.map((key) => [key, values.text(key)]));
    if (edited.length > 0) await call("pool.set_http_proxy", pool.value!.ref, changes);
    close();
  }

  return (
    <Form
      kind="http-proxy"
      onValues={(values) => reportFailure("Set the HTTP proxy", save(values))}
    >
      <Field
        label="Proxy URL"
        name="url"
        defaultValue={url}
        placeholder="http://proxy.example.org:3128"
      />
      <div class="fields">
        <Field label="User" name="user" autocomplete="off" defaultValue={user} />
        <Field
          label="Password"
          name="password"
          type="password"
          autocomplete="new-password"
          placeholder={user ? "set; type to replace" : ""}
        />
      </div>
      <Field
        label="Exceptions"
        name="exceptions"
        defaultValue={exceptions}
        placeholder="example.org, 10.0.0.0/8"
      />
      <p class="detail">
        URL imports, webhooks, OpenID Connect, backups to S3 and updates use the proxy. Traffic
        within the pool never does. Clear the URL to remove the proxy.
      </p>
      <div class="buttons">
        {cancel}
        <button type="submit" class="primary" disabled={!!pastRecords.value}>
          Save
        </button>
      </div>
    </Form>
  );
}
