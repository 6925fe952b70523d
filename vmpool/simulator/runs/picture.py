"""Draws the timeline of a simulation as SVG, with a lane for each master, host and guest.

Every element has a tooltip. Faults are red outlines above the lane that they affect, and their
labels never overlap. The same outcome always produces the same picture.
"""

from dataclasses import dataclass, replace
from html import escape
from typing import Final, Protocol

from vmpool.simulator.checks.coverage import POOL
from vmpool.simulator.faults.fault import Fault
from vmpool.simulator.world.timeline import Mark, Span, Timeline

LEFT_MARGIN: Final = 140
WIDTH: Final = 1_500
LANE_HEIGHT: Final = 26
BAR_HEIGHT: Final = 14
TOP_MARGIN: Final = 58
FAULT_ROW_HEIGHT: Final = 13
# If a lane has more concurrent faults, the last ones are drawn on top of each other, without
# labels.
FAULT_ROWS_MAX: Final = 6
GUESTS_MAX: Final = 40
LABEL_MAX: Final = 20
FAULT_CHAR_WIDTH: Final = 5.4
LEGEND_CHAR_WIDTH: Final = 6.6
GUEST_COLOURS: Final = ("#8ecae6", "#b5e48c", "#ffd6a5", "#cdb4db", "#f4acb7", "#a8dadc", "#e9c46a")
COLOURS: Final = {
    "leader": "#2a6f97",
    "standby": "#cfe3f0",
    "stopped": "#9a9a9a",
    "no agent": "#e0e0e0",
    "off": "#333333",
    "lease": "#b7e4c7",
    "expiring": "#fff3b0",
    "failsafe": "#f9c74f",
    "lapsed": "#f8961e",
    "fencing": "#d00000",
    "twice": "#d00000",
}
LEGEND: Final = (
    ("leader", "leader"),
    ("standby", "standby master"),
    ("stopped", "process paused"),
    ("lease", "valid lease"),
    ("expiring", "renewal overdue"),
    ("failsafe", "failsafe"),
    ("lapsed", "lease lapsed"),
    ("fencing", "self-fencing"),
    ("no agent", "agent down"),
    ("off", "no power"),
)
# The symbol and colour of each kind of mark.
MARKS: Final = {
    "elected": ("▲", "#01497c"),
    "lost": ("✖", "#d00000"),
    "alive": ("●", "#2d6a4f"),
    "migrated": ("→", "#5a189a"),
    "halted": ("■", "#444444"),
    "operation_cancelled": ("c", "#777777"),
    "guest_stopped_itself": ("g", "#777777"),
    "stale_guest_found": ("s", "#d00000"),
}
FAULTS_BEGIN: Final = "faults begin"
SITUATION_MARK: Final = ("✂", "#d00000")
MARK_LEGEND: Final = (
    ("▲", "elected"),
    ("✖", "host declared dead"),
    ("●", "host live"),
    ("→", "guest migrated"),
    ("■", "guest stopped"),
    ("s", "stale guest found"),
    ("c", "operation cancelled"),
    ("g", "guest-initiated action"),
    ("✂", "dangerous situation"),
)


@dataclass(frozen=True, slots=True)
class _Scale:
    """Maps times from 0 to `ends_at` to x coordinates."""

    ends_at: float

    def x(self, at: float) -> float:
        return round(
            LEFT_MARGIN + (WIDTH - LEFT_MARGIN - 12) * min(at, self.ends_at) / self.ends_at, 1
        )


@dataclass(frozen=True, slots=True)
class _DrawnFault:
    """A fault with its lane and times, its tooltip (`text`) and its visible `label`."""

    lane: str
    began: float
    ended: float
    text: str
    label: str


class Drawable(Protocol):
    """The parts of a seed's or a scenario's result that the picture shows."""

    @property
    def timeline(self) -> Timeline: ...
    @property
    def faults(self) -> tuple[Fault, ...]: ...
    @property
    def violations(self) -> tuple[str, ...]: ...
    @property
    def replay(self) -> str: ...


def draw(outcome: Drawable) -> str:
    """Return the timeline of a simulation as an SVG document."""
    timeline = outcome.timeline
    moments = [x.ended for x in timeline.spans] + [x.at for x in timeline.marks]
    scale = _Scale(max(moments, default=1.0))
    began = next((x.at for x in timeline.marks if x.kind == FAULTS_BEGIN), 0.0)
    drawn = [_describe_fault(fault, began, timeline) for fault in outcome.faults]
    drawn_faults = [drawn for drawn in drawn if drawn.began < scale.ends_at]
    names = _names(timeline)
    lanes = _lanes(timeline, " ".join(outcome.violations))
    rows = {
        lane: _rows(scale, [x for x in drawn_faults if x.lane == lane]) for lane in (POOL, *lanes)
    }
    tops, bottom = {}, TOP_MARGIN + max(len(rows[POOL]), 1) * FAULT_ROW_HEIGHT + 14
    for lane in lanes:
        # Faults have their rows above the bar of the lane that they affect.
        tops[lane] = bottom + len(rows[lane]) * FAULT_ROW_HEIGHT
        bottom = tops[lane] + LANE_HEIGHT
    parts = [
        *_axis(scale, bottom),
        *(_bar(scale, x, tops[x.lane], timeline, names) for x in timeline.spans if x.lane in tops),
        *_fault_outlines(scale, rows[POOL], TOP_MARGIN),
        *(
            each
            for lane, top in tops.items()
            for each in _fault_outlines(
                scale, rows[lane], top - len(rows[lane]) * FAULT_ROW_HEIGHT + 2
            )
        ),
        *(_mark(scale, x, tops.get(x.lane, TOP_MARGIN - 14)) for x in timeline.marks),
        *(_violation(scale, x, bottom) for x in timeline.marks if x.kind == "violation"),
        *(_label(top + 15, names.get(lane, lane), lane) for lane, top in tops.items()),
        _label(TOP_MARGIN + 11, "whole pool", "whole pool"),
        *_legend(bottom + 34),
    ]
    return _svg_document(outcome, parts, names, height=bottom + 84)


def _svg_document(
    outcome: Drawable, parts: list[str], names: dict[str, str], *, height: float
) -> str:
    result = "; ".join(outcome.violations) or "all invariants hold"
    for uuid, name in names.items():
        result = result.replace(uuid, name)
    colour = "#d00000" if outcome.violations else "#2d6a4f"
    return "\n".join(
        (
            f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}"'
            f' viewBox="0 0 {WIDTH} {height}" font-family="DejaVu Sans, Helvetica, Arial, sans-serif" font-size="11">',
            f'<rect width="{WIDTH}" height="{height}" fill="#ffffff"/>',
            f'<text x="8" y="20" font-size="15" font-weight="bold">{escape(outcome.replay)}</text>',
            f'<text x="8" y="36" font-size="12" fill="{colour}">{escape(result[:230])}</text>',
            *parts,
            "</svg>\n",
        )
    )


# --- layout


def _names(timeline: Timeline) -> dict[str, str]:
    """Return a unique display name for each guest, keyed by VM UUID."""
    names: dict[str, str] = {}
    used: dict[str, int] = {}
    for span in timeline.spans:
        if span.lane in names or span.lane in (*timeline.masters, *timeline.hosts):
            continue
        name = timeline.names.get(span.lane, span.lane[:8])
        used[name] = used.get(name, 0) + 1
        names[span.lane] = name if used[name] == 1 else f"{name} ({used[name]})"
    return names


def _lanes(timeline: Timeline, violations: str) -> list[str]:
    """Return the lanes in order: masters, hosts, and then guests by their first start.

    Guests beyond GUESTS_MAX are omitted, unless `violations` mentions them.
    """
    began = sorted(timeline.spans, key=lambda span: span.began)
    machines = (*timeline.masters, *timeline.hosts)
    guests = [x for x in dict.fromkeys(span.lane for span in began) if x not in machines]
    shown = [x for n, x in enumerate(guests) if n < GUESTS_MAX or x in violations]
    return [*machines, *shown]


def _describe_fault(fault: Fault, began: float, timeline: Timeline) -> _DrawnFault:
    values = {
        name: getattr(fault, name)
        for name in fault.__dataclass_fields__
        if name not in {"at", "lasts"} and getattr(fault, name) not in (False, "")
    }
    for name, machines in (("other", timeline.hosts), ("host", timeline.hosts)):
        if name in values:
            values[name] = machines[values[name] - 1]
    if "master" in values:
        lane = timeline.masters[values.pop("master") - 1]
    else:
        lane = values.pop("host", None) or values.pop("who", POOL)
    parameters = ", ".join(x if value is True else f"{x} {value}" for x, value in values.items())
    kind = type(fault).__name__
    text = f"{kind} {parameters}".strip()
    shown = text if lane == POOL else kind
    return _DrawnFault(lane, began + fault.at, began + fault.at + fault.lasts, text, shown)


def _rows(scale: _Scale, drawn_faults: list[_DrawnFault]) -> list[list[_DrawnFault]]:
    """Arrange faults in rows so that neither they nor their labels overlap.

    There are at most FAULT_ROWS_MAX rows. A fault that fits in none goes into the last, without its
    label.
    """
    rows: list[list[_DrawnFault]] = []
    free_at: list[float] = []
    for drawn in sorted(drawn_faults, key=lambda x: x.began):
        x = scale.x(drawn.began)
        number = next((n for n, free in enumerate(free_at) if free <= x), len(rows))
        if number == len(rows) < FAULT_ROWS_MAX:
            rows.append([])
            free_at.append(0.0)
        number = min(number, len(rows) - 1)
        is_covered = free_at[number] > x
        rows[number].append(replace(drawn, label="" if is_covered else drawn.label))
        label_end = x + len(drawn.label) * FAULT_CHAR_WIDTH + 6
        free_at[number] = max(free_at[number], scale.x(drawn.ended) + 1, label_end)
    return rows


# --- drawing


def _label(y: float, text: str, tooltip: str) -> str:
    short = text if len(text) <= LABEL_MAX else f"{text[: LABEL_MAX - 1]}…"
    title = f"<title>{escape(f'{text} {tooltip}' if tooltip != text else text)}</title>"
    return f'<text x="8" y="{y}" font-weight="bold">{escape(short)}{title}</text>'


def _axis(scale: _Scale, bottom: float) -> list[str]:
    step = next(x for x in (1, 5, 10, 60, 300, 3_600, 86_400) if scale.ends_at / x <= 40)
    parts = []
    for number in range(int(scale.ends_at // step) + 1):
        x = scale.x(number * step)
        parts.append(
            f'<line x1="{x}" y1="{TOP_MARGIN - 4}" x2="{x}" y2="{bottom}" stroke="#eeeeee"/>'
        )
        parts.append(
            f'<text x="{x}" y="{bottom + 14}" fill="#777777" text-anchor="middle">{number * step} s</text>'
        )
    return parts


def _bar(scale: _Scale, span: Span, top: float, timeline: Timeline, names: dict[str, str]) -> str:
    x, end = scale.x(span.began), scale.x(span.ended)
    colour = COLOURS.get(span.kind) or _colour_of_host(span.kind, timeline)
    label = span.text or span.kind
    tooltip = f"{names.get(span.lane, span.lane)}: {label}, {span.began:.2f} to {span.ended:.2f} s"
    width = max(end - x, 1.0)
    if span.kind == "twice":
        x, width = x - 5, width + 5  # Split brain can be very brief, and must be visible.
    parts = [
        f'<rect x="{x}" y="{top + 5}" width="{width:.1f}" height="{BAR_HEIGHT}" fill="{colour}"'
        f' fill-opacity="{0.45 if span.is_paused else 1}"><title>{escape(tooltip)}</title></rect>'
    ]
    if span.kind not in COLOURS and width > 34:
        parts.append(f'<text x="{x + 3}" y="{top + 16}" font-size="10">{escape(span.kind)}</text>')
    return "".join(parts)


def _colour_of_host(name: str, timeline: Timeline) -> str:
    number = timeline.hosts.index(name) + 1 if name in timeline.hosts else 0
    return GUEST_COLOURS[number % len(GUEST_COLOURS)]


def _fault_outlines(scale: _Scale, rows: list[list[_DrawnFault]], top: float) -> list[str]:
    return [
        _outline(scale, drawn, top + number * FAULT_ROW_HEIGHT)
        for number, row in enumerate(rows)
        for drawn in row
    ]


def _outline(scale: _Scale, drawn: _DrawnFault, top: float) -> str:
    x = scale.x(drawn.began)
    width = max(scale.x(drawn.ended) - x, 2.0)
    tooltip = f"{drawn.text}, {drawn.began:.2f} to {drawn.ended:.2f} s"
    return (
        f'<g><rect x="{x}" y="{top}" width="{width:.1f}" height="{FAULT_ROW_HEIGHT - 2}" fill="#d00000"'
        f' fill-opacity="0.10" stroke="#d00000" stroke-width="0.8"/><text x="{x + 2}" y="{top + 9}"'
        f' font-size="9" fill="#9d0208">{escape(drawn.label)}</text><title>{escape(tooltip)}</title></g>'
    )


def _mark(scale: _Scale, mark: Mark, top: float) -> str:
    if mark.kind in {"violation", FAULTS_BEGIN}:
        return ""
    sign, colour = MARKS.get(mark.kind, SITUATION_MARK)
    tooltip = f"{mark.at:.2f} s: {mark.text or mark.kind}"
    return (
        f'<text x="{scale.x(mark.at)}" y="{top + LANE_HEIGHT - 1}" font-size="11" fill="{colour}"'
        f' text-anchor="middle">{sign}<title>{escape(tooltip)}</title></text>'
    )


def _violation(scale: _Scale, mark: Mark, bottom: float) -> str:
    x = scale.x(mark.at)
    return (
        f'<g><line x1="{x}" y1="{TOP_MARGIN - 12}" x2="{x}" y2="{bottom}" stroke="#d00000" stroke-width="2"/>'
        f'<text x="{x - 4}" y="{TOP_MARGIN - 4}" fill="#d00000" font-weight="bold" text-anchor="end">'
        f"violation</text><title>{escape(mark.text)}</title></g>"
    )


def _legend(top: float) -> list[str]:
    boxes = [(f'fill="{COLOURS[kind]}" stroke="#999999"', label) for kind, label in LEGEND]
    boxes.append(('fill="#d00000" fill-opacity="0.1" stroke="#d00000"', "fault"))
    parts, x = [], 8.0
    for style, label in boxes:
        parts.append(
            f'<rect x="{x:.0f}" y="{top - 9}" width="11" height="11" {style} stroke-width="0.4"/>'
            f'<text x="{x + 15:.0f}" y="{top}">{label}</text>'
        )
        x += 30 + len(label) * LEGEND_CHAR_WIDTH
    x = 8.0
    for sign, label in MARK_LEGEND:
        parts.append(f'<text x="{x:.0f}" y="{top + 20}">{sign} {label}</text>')
        x += 30 + len(label) * LEGEND_CHAR_WIDTH
    parts.append(f'<text x="{x:.0f}" y="{top + 20}">guests have their host\'s colour</text>')
    return parts
