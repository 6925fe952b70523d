// The icons of the web UI, from the Lucide set. Only the icons that are listed here are bundled.

import * as lucide from "lucide";
import { h, type ButtonHTMLAttributes } from "preact";

const ICONS = {
  activity: lucide.ScrollText,
  add: lucide.Plus,
  alert: lucide.Bell,
  ascending: lucide.ArrowUp,
  backup: lucide.Archive,
  calendar: lucide.Calendar,
  check: lucide.Check,
  clock: lucide.Clock,
  clone: lucide.Copy,
  close: lucide.X,
  console: lucide.Terminal,
  cpu: lucide.Cpu,
  critical: lucide.OctagonX,
  dashboard: lucide.LayoutDashboard,
  delete: lucide.Trash2,
  descending: lucide.ArrowDown,
  edit: lucide.Pencil,
  expand: lucide.ChevronDown,
  files: lucide.FolderOpen,
  good: lucide.CircleCheck,
  help: lucide.CircleHelp,
  history: lucide.History,
  host: lucide.Server,
  info: lucide.Info,
  key: lucide.KeyRound,
  load: lucide.Activity,
  logOut: lucide.LogOut,
  memory: lucide.MemoryStick,
  menu: lucide.Menu,
  more: lucide.Ellipsis,
  network: lucide.Network,
  next: lucide.ChevronRight,
  pause: lucide.Pause,
  pin: lucide.Pin,
  power: lucide.Power,
  previous: lucide.ChevronLeft,
  protection: lucide.ShieldCheck,
  reboot: lucide.RotateCw,
  replica: lucide.ArrowLeftRight,
  resize: lucide.Maximize2,
  search: lucide.Search,
  settings: lucide.SlidersHorizontal,
  skipped: lucide.CircleMinus,
  snapshot: lucide.Camera,
  spinner: lucide.LoaderCircle,
  start: lucide.Play,
  storage: lucide.HardDrive,
  suspend: lucide.Moon,
  task: lucide.ListChecks,
  template: lucide.Layers,
  theme: lucide.SunMoon,
  upload: lucide.Upload,
  user: lucide.Users,
  validation: lucide.ClipboardCheck,
  vm: lucide.Monitor,
  warning: lucide.TriangleAlert,
};

export type IconName = keyof typeof ICONS;

/** A decorative icon in the colour of the surrounding text. Screen readers skip it. */
export function Icon({ name }: { name: IconName }) {
  return (
    <svg
      class={name === "spinner" ? "icon spinning" : "icon"}
      viewBox="0 0 24 24"
      aria-hidden="true"
    >
      {ICONS[name].map(([element, attributes]) => h(element, attributes as object))}
    </svg>
  );
}

/** A button that shows only an icon. `label` is its accessible name and, unless `title` is set, its tooltip. */
export function IconButton({
  icon,
  label,
  title,
  class: style = "",
  ...button
}: { icon: IconName; label: string; class?: string } & ButtonHTMLAttributes) {
  return (
    <button
      type="button"
      class={`quiet icon-only ${style}`}
      aria-label={label}
      title={title || label}
      {...button}
    >
      <Icon name={icon} />
    </button>
  );
}

export const Logo = () => (
  <svg class="logo" viewBox="-2 -2 20 20" aria-hidden="true">
    <path d="M3 4h10v3H3zM3 9h4v3H3zM9 9h4v3H9z" />
  </svg>
);
