// The top of the page: the pool in one line, the search, and the way out.

import { useEffect, useRef } from "preact/hooks";
import { followDevices, past, records } from "../api/live";
import { isScoped, may, role } from "../api/role";
import { connection, signOut } from "../api/xenapi";
import { Elsewhere } from "../elsewhere";
import { backToNow, isLookingBack } from "../history/moment";
import { isOpen } from "./alert-state";
import { query } from "./search";
import { atRest, change, counted, formatBytes, guests, hosts, isCreating, linkTo, place, pool } from "./view";

const VIEWS = [
  { label: "Hosts", view: "" },
  { label: "VMs", view: "vms" },
  { label: "Storage", view: "storage" },
  { label: "Networks", view: "networks" },
  { label: "Backups", view: "backups" },
  { label: "Activity", view: "activity" },
  { label: "Pool", view: "pool" },
] as const;

export function Header() {
  const search = useRef<HTMLInputElement>(null);
  const name = pool.value?.name_label || "vmpool";

  useEffect(() => {
    document.title = name;
  }, [name]);
  useEffect(() => {
    const focusSearch = (event: KeyboardEvent) => {
      const isTyping = (event.target as HTMLElement).matches("input, select, textarea, canvas");
      if (event.key !== "/" || isTyping) return;
      event.preventDefault();
      search.current?.focus();
    };
    addEventListener("keydown", focusSearch);
    return () => removeEventListener("keydown", focusSearch);
  }, []);

  return (
    <header>
      <h1>{name}</h1>
      <nav aria-label="Views">
        {VIEWS.map(({ label, view }) => (
          <a key={view} href={linkTo({ view })} aria-current={(place.value.view ?? "") === view ? "page" : undefined}>
            {label}
          </a>
        ))}
      </nav>
      <input
        ref={search}
        type="search"
        aria-label="Search VMs and hosts"
        onFocus={followDevices}
        placeholder={matchMedia("(hover: hover)").matches ? "Search  /" : "Search"}
        value={query}
        onInput={(event) => change({ search: event.currentTarget.value })}
        onKeyDown={(event) => event.key === "Enter" && document.querySelector<HTMLElement>("main a.vm, main tbody a")?.focus()}
      />
      <button aria-pressed={isLookingBack.value} disabled={!may("session.look_back")} onClick={() => (isLookingBack.value ? backToNow() : (isLookingBack.value = true))}>
        History
      </button>
      <button class="primary" disabled={!!past.value || !may("VM.clone")} onClick={() => (isCreating.value = true)}>New VM</button>
      <button onClick={() => void signOut().then(() => location.reload())}>Sign out</button>
      <p class="summary">
        {summary().map((part) => <span key={part}>{part}</span>)}
        <AlertCount />
      </p>
      {connection.value === "lost" && <Lost />}
    </header>
  );
}

function AlertCount() {
  const count = [...records.message.value.values()].filter(isOpen).length;
  return count > 0 && <a class="lacking" href={linkTo({ view: "activity" })}>{counted(count, "alert")}</a>;
}

function Lost() {
  return (
    <p role="status" class="lost">
      The pool does not answer. This is what it last said; the page goes on by itself when the pool is back.{" "}
      <Elsewhere />
    </p>
  );
}


function summary(): string[] {
  const live = hosts.value.filter((host) => host.live);
  const used = live.reduce((sum, host) => sum + host.memoryUsed, 0);
  const total = live.reduce((sum, host) => sum + host.memoryTotal, 0);
  const running = guests.value.length - atRest.value.length;
  return [
    `${live.filter((host) => !host.is_unresponsive).length} of ${counted(hosts.value.length, "host")} available`,
    `${running} of ${counted(guests.value.length, "VM")} running`,
    `${formatBytes(used)} of ${formatBytes(total)} memory in use`,
    ...(role.value === "pool-admin" ? [] : [`your role is ${role.value}${isScoped.value ? " for some VMs" : ""}`]),
  ];
}
