// The volunteer's page: what is my machine doing, and why?

import { abilitiesCard } from "./abilities.js";
import { carCard, lacksSource, setupPage } from "./car.js";
import { legend } from "./charts.js";
import { h } from "./dom.js";
import { clock, duration } from "./format.js";
import { note, table, wideCard } from "./parts.js";
import { projectsCard } from "./projects.js";
import { sensorsCard } from "./sensors.js";
import { stateCard } from "./state.js";
import { workCard } from "./usage.js";

const DAY_MS = 86_400_000;
const STATES = { computing: "Computing", idle: "Idle", paused: "Paused" };

export function machinePage(data) {
  const cards = [projectsCard(data), data.status.slots > 0 && workCard(data.energy, data.done, data.status.abilities?.gpu.on)].filter(Boolean);
  if (cards.length === 1 || data.projects.length > 1) for (const card of cards) card.classList.add("wide");
  const first = lacksSource(data) ? setupPage(data) : [stateCard(data), carCard(data)];
  return [first, cards, abilitiesCard(data), data.status.slots > 0 && [sensorsCard(data), data.timeline && timelineCard(data.timeline)]];
}

function timelineCard({ now_ms: now, spans: all }) {
  const begin = now - DAY_MS;
  const spans = all.map((span) => ({ ...span, start_ms: Math.max(span.start_ms, begin) }));
  const length = (span) => Math.max(0, span.end_ms - span.start_ms);
  const percent = (ms) => `${(100 * ms) / DAY_MS}%`;
  const name = (span) => STATES[span.state] + (span.reason && `: ${span.reason}`);
  const times = (span) => `${clock(span.start_ms)} – ${clock(span.end_ms)}`;
  const segment = (span) =>
    h(
      `span.${span.state}`,
      { title: `${times(span)} ${name(span)}`, style: { left: percent(span.start_ms - begin), width: percent(length(span)) } },
      span.reason && h("span", span.reason),
    );
  const total = (key, value) => spans.reduce((ms, span) => ms + (span[key] === value ? length(span) : 0), 0);
  const recorded = spans.reduce((ms, span) => ms + length(span), 0);
  const reasons = [...new Set(spans.map((span) => span.reason).filter(Boolean))]
    .map((reason) => [reason, total("reason", reason)])
    .sort((a, b) => b[1] - a[1])
    .map(([reason, ms]) => `${reason} (${duration(ms / 1000)})`);
  const ticks = [0, 1, 2, 3].map((quarter) => clock(begin + (quarter * DAY_MS) / 4));
  return wideCard(
    "Last 24 hours",
    h("div.timeline", { "aria-hidden": "true" }, spans.map(segment)),
    h("div.x-axis", [...ticks, "now"].map((text) => h("span", text))),
    legend([
      ...Object.entries(STATES).map(([state, text]) => [state, [text, h("span.note", duration(total("state", state) / 1000))]]),
      DAY_MS - recorded > 60_000 && ["off", "Not running"],
    ]),
    reasons.length > 0 && note(`Paused for: ${reasons.slice(0, 5).join(", ")}${reasons.length > 5 ? `, and ${reasons.length - 5} more` : ""}.`),
    h(
      "details",
      h("summary", "Show as a list"),
      table(["Time", "State"], spans.slice(-100).reverse().map((span) => [times(span), name(span)])),
    ),
  );
}
