// The header: the top bar with the search and global actions, and the sidebar with the navigation and a summary of the pool.

import { useSignal } from "@preact/signals";
import { useEffect, useRef } from "preact/hooks";
import { watchDetails, pastRecords } from "../api/live";
import { isScoped, isPermitted, role, userName } from "../api/role";
import { connection, logOut } from "../api/xenapi";
import { returnToPresent, isTimelineOpen } from "../history/moment";
import { Icon, IconButton, Logo } from "../icon";
import { OtherMasterLinks } from "../other-master-links";
import { toggleTheme } from "../theme";
import { activeAlerts, severityOf } from "../alerts/alert-lists";
import { groupAlerts } from "../alerts/alert-rows";
import { currentView, isPaletteOpen, NAVIGATION } from "./navigation";
import { query } from "../model/search";
import {
  formatCount,
  runningVms,
  updateRoute,
  pluralize,
  formatBytes,
  guests,
  hosts,
  isCreating,
  linkTo,
  pool,
  degradedSuffix,
} from "../model/view";
import { Boundary } from "../boundary";
import { DocsLink } from "./docs-link";

const PALETTE_KEYS = /^(Mac|iP)/.test(navigator.platform) ? "⌘ K" : "Ctrl K";
const LOST_EXPLANATION =
  "The pool is not responding. The last known state is shown, and your input is kept.";

export function Header() {
  // On a narrow screen, the sidebar is hidden until the user opens it.
  const isRailOpen = useSignal(false);
  const closeRail = () => (isRailOpen.value = false);
  const name = pool.value?.name_label || "vmpool";
  const { label, docs } = currentView.value;
  const isLost = connection.value === "lost";

  useEffect(() => {
    document.title = `${label} · ${name}`;
  }, [name, label]);

  return (
    // biome-ignore lint/a11y/noStaticElementInteractions: it handles the keys of the controls inside
    <header onKeyDown={(event) => event.key === "Escape" && closeRail()}>
      <div class="top-bar">
        <IconButton
          class="rail-toggle"
          icon="menu"
          label="Navigation"
          aria-expanded={isRailOpen.value}
          onClick={() => (isRailOpen.value = !isRailOpen.value)}
        />
        <h1>{label}</h1>
        {/* The notice takes free space of the top bar. It covers no control and does not move the view. */}
        {isLost && (
          <p role="status" class="lost" title={LOST_EXPLANATION}>
            <Icon name="spinner" />
            <strong>Reconnecting…</strong>
          </p>
        )}
        <Boundary>
          <AlertCount />
        </Boundary>
        <DocsLink page={docs} label="Documentation" />
        <Search />
        <button
          type="button"
          class="quiet optional"
          aria-keyshortcuts="Control+K Meta+K"
          onClick={() => (isPaletteOpen.value = true)}
        >
          Commands <kbd aria-hidden="true">{PALETTE_KEYS}</kbd>
        </button>
        <button
          type="button"
          aria-pressed={isTimelineOpen.value}
          disabled={!isPermitted("session.create_historical")}
          onClick={() => {
            if (isTimelineOpen.value) returnToPresent();
            else isTimelineOpen.value = true;
          }}
        >
          <Icon name="history" />
          <span class="label">History</span>
        </button>
        <button
          type="button"
          class="primary"
          disabled={!!pastRecords.value || !isPermitted("VM.install")}
          onClick={() => (isCreating.value = true)}
        >
          <Icon name="add" />
          <span class="label">New VM</span>
        </button>
      </div>
      {isRailOpen.value && <div class="rail-backdrop" aria-hidden="true" onClick={closeRail} />}
      <div class={isRailOpen.value ? "rail open" : "rail"}>
        <div class="brand">
          <Logo />
          <span title={name}>{name}</span>
        </div>
        <Navigation onNavigate={closeRail} />
        <Boundary>
          {isLost ? (
            <p class="summary attention">
              <span>
                {LOST_EXPLANATION} <OtherMasterLinks />
              </span>
            </p>
          ) : (
            <Summary />
          )}
        </Boundary>
        <div class="row">
          <span class="user-name" title={`Logged in as ${userName.value}`}>
            {userName}
          </span>
          <IconButton icon="theme" label="Switch between light and dark" onClick={toggleTheme} />
          <IconButton
            icon="logOut"
            label="Log out"
            onClick={() => void logOut().then(() => location.reload())}
          />
        </div>
      </div>
    </header>
  );
}

function Navigation({ onNavigate }: { onNavigate: () => void }) {
  return (
    <nav aria-label="Views">
      {NAVIGATION.flatMap(({ view, label, icon, startsGroup }) => [
        startsGroup && <p key={startsGroup}>{startsGroup}</p>,
        <a
          key={view}
          href={linkTo({ view })}
          aria-current={currentView.value.view === view ? "page" : undefined}
          onClick={onNavigate}
        >
          <Icon name={icon} />
          {label}
        </a>,
      ])}
    </nav>
  );
}

/** The search field. Also handles the keys that focus it and that open the command palette. A console keeps all keys. */
function Search() {
  const search = useRef<HTMLInputElement>(null);

  useEffect(() => {
    const handleKey = (event: KeyboardEvent) => {
      const target = event.target as HTMLElement;
      if (target.closest(".console") || document.querySelector("dialog[open]")) return;
      if (event.key.toLowerCase() === "k" && (event.ctrlKey || event.metaKey))
        isPaletteOpen.value = true;
      else if (event.key === "/" && !target.matches("input, select, textarea"))
        search.current?.focus();
      else return;
      event.preventDefault();
    };
    addEventListener("keydown", handleKey);
    return () => removeEventListener("keydown", handleKey);
  }, []);

  return (
    <div class="search">
      <Icon name="search" />
      <input
        ref={search}
        type="search"
        aria-label="Search VMs and hosts"
        onFocus={watchDetails}
        placeholder={["", "pool"].includes(currentView.value.view) ? "Search" : "Filter"}
        value={query}
        onInput={(event) => updateRoute({ search: event.currentTarget.value })}
        onKeyDown={(event) =>
          event.key === "Enter" &&
          document.querySelector<HTMLElement>("main a.vm, main tbody a")?.focus()
        }
      />
      <kbd aria-hidden="true">/</kbd>
    </div>
  );
}

function AlertCount() {
  const [mostUrgent] = activeAlerts.value;
  if (!mostUrgent) return null;
  const severity = severityOf(mostUrgent);
  return (
    <a class={`button alert-count is-${severity}`} href={linkTo({ view: "alerts" })}>
      <Icon name={severity} />
      <span class="label">{pluralize(groupAlerts(activeAlerts.value).length, "alert")}</span>
    </a>
  );
}

function Summary() {
  const live = hosts.value.filter((host) => host.live);
  const used = live.reduce((sum, host) => sum + host.memoryUsed, 0);
  const total = live.reduce((sum, host) => sum + host.memoryTotal, 0);
  return (
    <p class="summary">
      <span>
        {live.filter((host) => !host.is_unresponsive).length} of{" "}
        {pluralize(hosts.value.length, "host")} available{degradedSuffix.value}
      </span>
      <span>
        {formatCount(runningVms.value.length)} of {pluralize(guests.value.length, "VM")} running
      </span>
      <span>
        {formatBytes(used)} of {formatBytes(total)} memory
      </span>
      {role.value !== "pool-admin" && (
        <span>
          role: {role.value}
          {isScoped.value && " (scoped)"}
        </span>
      )}
    </p>
  );
}
