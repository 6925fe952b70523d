// The dialog for the pool's outbound HTTP proxy. Its password is write-only.

import { pastRecords } from "../api/live";
import { reportFailure } from "../api/tasks";
import { call } from "../api/xenapi";
import { FormDialog } from "../form-dialog";
import { Field, Form, type FormValues } from "../form";
import { pool } from "../model/view";

const KEYS = ["url", "user", "password", "exceptions"];

function save(values: FormValues): Promise<unknown> {
  const changes = Object.fromEntries(KEYS.map((key) => [key, values.text(key)]));
  return call("pool.set_http_proxy", pool.value!.ref, changes);
}

export function EditHttpProxy() {
  const { url, user, exceptions } = pool.value?.http_proxy ?? {};
  return (
    <FormDialog label="Edit HTTP proxy" method="pool.set_http_proxy">
      {(close, cancel) => (
        <Form onValues={(values) => reportFailure("Set the HTTP proxy", save(values).then(close))}>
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
      )}
    </FormDialog>
  );
}
