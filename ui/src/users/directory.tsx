// The card for the pool's LDAP directory or Active Directory.

import type { Records } from "../api/records";
import { useSignal } from "@preact/signals";
import type { ComponentChildren } from "preact";
import { pastRecords } from "../api/live";
import { reportFailure } from "../api/tasks";
import { call } from "../api/xenapi";
import { Card } from "../card";
import { showDialog } from "../dialog";
import { Field, Form, Select, useFormAction, type FormValues } from "../form";
import { FormDialog } from "../form-dialog";
import { PropertyList } from "../panel";
import { Badge } from "../severity";
import { useQuery } from "../use-query";
import { hosts, pool } from "../model/view";
import { lookUp } from "../untrusted";

/** The directory settings, which every host record has. They contain neither the password nor the CA certificate. */
type Settings = Pick<
  Records["host"],
  "external_auth_type" | "external_auth_service_name" | "external_auth_configuration"
>;

const TYPES = { LDAP: "LDAP", AD: "Active Directory" };
const ADVANCED_FIELDS = {
  "user-dn": "User DN pattern",
  "user-filter": "User filter",
  "group-base": "Group base DN",
  "group-filter": "Group filter",
  "group-attribute": "Group name attribute",
};

export function Directory() {
  const changeCount = useSignal(0);
  const host = hosts.value[0]?.ref ?? "";
  const settings = useQuery(() => call("host.get_record", host), [host, changeCount.value]);
  if (!settings || pastRecords.value) return null;
  const {
    external_auth_type: type,
    external_auth_service_name: domain,
    external_auth_configuration: config,
  } = settings;

  async function disable() {
    const detail = "The sessions of the directory's users are terminated. Groups keep their roles.";
    if (
      !(await showDialog({
        title: "Disable the LDAP directory",
        detail,
        confirmLabel: "Disable",
        isDestructive: true,
      }))
    )
      return;
    await call("pool.disable_external_auth", pool.value!.ref, {});
    changeCount.value += 1;
  }

  return (
    <Card
      title="LDAP directory"
      icon="network"
      aside={<Badge tone={type ? "good" : undefined}>{type ? "enabled" : "not configured"}</Badge>}
    >
      <p class="detail">
        Members of a directory group can log in once you have added the group and given it a role.
      </p>
      {type && (
        <PropertyList
          properties={{
            Type: lookUp(TYPES, type),
            Domain: type === "AD" && domain,
            Servers: config.url,
            "Base DN": config.base,
          }}
        />
      )}
      <div class="actions">
        <FormDialog label="Configure directory" method="pool.enable_external_auth" isWide>
          {(close, cancel) => (
            <DirectoryForm
              saved={settings}
              cancel={cancel}
              onSaved={() => {
                changeCount.value += 1;
                close();
              }}
            />
          )}
        </FormDialog>
        {type && (
          <button
            type="button"
            class="danger"
            onClick={() => void reportFailure("Disable the LDAP directory", disable())}
          >
            Disable…
          </button>
        )}
      </div>
    </Card>
  );
}

function DirectoryForm({
  saved,
  cancel,
  onSaved,
}: {
  saved: Settings;
  cancel: ComponentChildren;
  onSaved: () => void;
}) {
  const type = useSignal(saved.external_auth_type || "LDAP");
  const { runAction, isBusy, errorAlert } = useFormAction();
  const isAd = type.value === "AD";
  // The filters of one type of directory do not suit the other.
  const config = type.value === saved.external_auth_type ? saved.external_auth_configuration : {};

  function submit(values: FormValues) {
    const { domain = "", ...entered } = Object.fromEntries(values) as Record<string, string>;
    return runAction(
      call("pool.enable_external_auth", pool.value!.ref, entered, domain, type.value).then(onSaved),
    );
  }

  return (
    <Form kind="directory" aria-label="Directory settings" onValues={submit}>
      <div class="fields">
        <Select
          label="Type"
          value={type}
          options={Object.entries(TYPES)}
          onPick={(value) => (type.value = value)}
        />
        {isAd && (
          <Field
            isWide
            label="Domain"
            name="domain"
            required
            defaultValue={saved.external_auth_service_name}
            placeholder="corp.example.org"
          />
        )}
      </div>
      <div class="fields">
        <Field
          isWide
          label="Server URLs (up to three)"
          name="url"
          required={!isAd}
          defaultValue={config.url}
          placeholder={isAd ? "from the domain" : "ldaps://ldap.example.org"}
        />
        <Field
          isWide
          label="Base DN"
          name="base"
          required={!isAd}
          defaultValue={config.base}
          placeholder={isAd ? "from the domain" : "dc=example,dc=org"}
        />
        <Field
          isWide
          label="Bind user"
          name="user"
          required={isAd}
          autocomplete="off"
          defaultValue={config.user}
          placeholder={isAd ? "" : "anonymous"}
        />
        <Field
          isWide
          label="Bind password"
          name="pass"
          type="password"
          autocomplete="new-password"
        />
      </div>
      <label>
        CA certificate (PEM)
        <textarea name="ca-certificate" rows={3} />
        {saved.external_auth_type && (
          <span class="detail">
            Saving replaces all settings, so enter the password and the certificate again.
          </span>
        )}
      </label>
      <details>
        <summary>Advanced</summary>
        <div class="fields" key={type.value}>
          {Object.entries(ADVANCED_FIELDS).map(([key, label]) => (
            <Field
              key={key}
              isWide
              label={label}
              name={key}
              defaultValue={lookUp(config, key)}
              placeholder="default"
            />
          ))}
        </div>
      </details>
      <div class="buttons">
        {errorAlert}
        {cancel}
        <button type="submit" class="primary" disabled={isBusy}>
          {isBusy ? "Testing…" : "Test and save"}
        </button>
      </div>
    </Form>
  );
}
