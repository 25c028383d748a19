// The volunteer's page: what is my machine doing, and why?

import { legend } from "./charts.js";
import { h } from "./dom.js";
import { clock, duration, energy, number, rounded, sentence } from "./format.js";
import { badge, card, command, foreign, hero, note, notice, peerName, table, tiles, wideCard } from "./parts.js";
import { preferencesCard } from "./preferences.js";
import { act, link } from "./session.js";
import { energyCard, workCard } from "./usage.js";

const DAY_MS = 86_400_000;
const PAUSES = [["1 hour", 1], ["4 hours", 4], ["8 hours", 8], ["1 day", 24], ["1 week", 168]];
const STATES = { computing: "Computing", idle: "Ready, no work", paused: "Paused" };
const LEVELS = { problem: "bad", warning: "warning", unknown: "idle", ok: "good" };

export function machinePage(data) {
  if (!data.status.slots) {
    const jobs = h("p", h("a", { href: link({ page: "jobs" }) }, "Show its jobs"));
    return [hero("idle", "This node does not compute for others.", jobs), doctorCard(data)];
  }
  return [
    stateCard(data),
    sensorsCard(data),
    data.timeline && timelineCard(data.timeline),
    energyCard(data.energy),
    workCard(data.energy, data.credit),
    data.settings && preferencesCard(data),
    doctorCard(data),
    machinesCard(data),
  ];
}

function stateCard({ status, settings, timeline }) {
  const { works_on: [job, ...others], energy: decision } = status;
  let [tone, headline] = ["idle", sentence(`ready: ${status.reason || "waiting for the next unit"}`)];
  if (status.paused) [tone, headline] = ["paused", sentence(status.reason.replace("run 'p2pfleet resume'", "press Resume") || "paused")];
  else if (job) {
    const more = others.length ? `, and ${others.length} more` : "";
    [tone, headline] = ["busy", ["Computing “", foreign(job.name), "” for publisher ", peerName(job.publisher), `${more}.`]];
  }
  const order = decision.order;
  const held = order && order.kind !== "auto" && (order.until_ms ?? Infinity) > (timeline?.now_ms ?? Date.now());
  const warnings = [status.network.outside, status.upgrade, status.clock.warning, ...(settings?.warnings ?? [])];
  return hero(
    tone,
    headline,
    status.resumes_ms != null && status.paused && note(`That is in ${duration(status.resumes_ms / 1000)}.`),
    !status.paused && job?.purpose && note("Its publisher says: “", foreign(job.purpose), `” (${job.subject})`),
    !status.paused && decision.code !== "free" && note(sentence(decision.sentence)),
    warnings.filter(Boolean).map((text) => notice(sentence(text))),
    controls(held),
  );
}

function controls(held) {
  const pauseFor = (event) => {
    event.preventDefault();
    act("pause", { for_ms: event.target.elements.hours.value * 3_600_000 });
  };
  return h(
    "div.buttons",
    { "data-key": "controls" },
    h("button.primary", { onclick: () => act(held ? "resume" : "pause") }, held ? "Resume" : "Pause"),
    h(
      "form.joined",
      { onsubmit: pauseFor },
      h("button", "Pause for"),
      h("select", { name: "hours", "aria-label": "Length of the pause" }, PAUSES.map(([name, value]) => h("option", { value }, name))),
    ),
    !held && h("button", { onclick: () => act("finish") }, "Finish running units, then stop"),
  );
}

function sensorsCard({ status, settings }) {
  const readings = status.readings ?? {};
  const celsius = (value) => `${Math.round(value)} °C`;
  const tile = (label, name, show) => {
    const reading = readings[name];
    if (!reading) return null;
    const age = reading.age_s == null ? "from the tariff" : `${duration(reading.age_s)} ago`;
    return [label, show(reading.value), reading.stale ? badge("warning", `${age}, too old`) : age];
  };
  const unknown = (label) => [label, h("span.unknown", "Unknown"), "no source reports it"];
  const temperatures = [
    tile("Cabin", "cabin_celsius", celsius),
    tile("Battery pack", "battery_celsius", celsius),
    tile("Processor", "cpu_celsius", celsius),
  ].filter(Boolean);
  const cable = (plugged) => (!plugged ? "Unplugged" : readings.is_charging?.value ? "Charging" : "Plugged in");
  return wideCard(
    "Now",
    tiles([
      tile("Battery", "state_of_charge_pct", (value) => `${Math.round(value)} %`) ?? unknown("Battery"),
      tile("Plug", "is_cable_connected", cable) ??
        tile("Plug", "is_on_battery", (value) => (value ? "On battery" : "On mains")) ??
        unknown("Plug"),
      tile("Price per kWh", "price_per_kwh", (value) => `${rounded(value)} ${settings?.currency ?? ""}`) ?? unknown("Price per kWh"),
      ...(temperatures.length ? temperatures : [unknown("Temperature")]),
    ]),
  );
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

function doctorCard({ doctor, doctor_error: error }) {
  const finding = (one) =>
    h("li", badge(LEVELS[one.level], `${one.check}:`), " ", h("span", one.seen), one.advice && note(one.advice));
  const open = doctor?.filter((one) => one.level === "problem" || one.level === "warning");
  const rest = doctor?.filter((one) => !open.includes(one));
  return card(
    "Health checks",
    !doctor && note(error ?? "Checking…"),
    doctor && (open.length ? h("ul.findings", open.map(finding)) : h("p", badge("good", "No problems found"))),
    doctor && h("details", h("summary", `${rest.length} other checks`), h("ul.findings", rest.map(finding))),
    h("div.buttons", { "data-key": "again" }, h("button", { onclick: () => act("doctor") }, "Check again")),
  );
}

function machinesCard({ machines, folder_option: folder }) {
  const others = machines?.slice(1) ?? [];
  const state = ({ state, report, seen_ms: seen }) => {
    if (state === "silent") return badge("warning", "Has not added this machine");
    if (state !== "here") return badge("idle", seen ? `Last seen ${duration((Date.now() - seen) / 1000)} ago` : "Not seen yet");
    return [badge(report.action === "pause" ? "paused" : "good", report.action === "pause" ? "Paused" : "Online"), note(foreign(report.sentence))];
  };
  const row = (one) => [foreign(one.name), state(one), one.report && number(one.report.units), one.report && energy(one.report.energy_j / 3.6e6)];
  return card(
    "Your other machines",
    others.length
      ? table(["Machine", "State", ">Units", ">Energy"], others.map(row))
      : [note("None yet. To pair two machines, run this on each with the other's id from 'p2pfleet identity show':"), command(`p2pfleet machines add NAME PEER${folder}`)],
  );
}
