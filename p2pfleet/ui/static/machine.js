// The volunteer's page: what is my machine doing, and why?

import { legend } from "./charts.js";
import { devicesCard } from "./devices.js";
import { h } from "./dom.js";
import { clock, duration, energy, number, sentence } from "./format.js";
import { limitsCard } from "./limits.js";
import { badge, card, command, foreign, hero, nameOf, note, notice, peerName, table, wideCard } from "./parts.js";
import { preferencesCard } from "./preferences.js";
import { projectsCard } from "./projects.js";
import { sensorsCard } from "./sensors.js";
import { act, link } from "./session.js";
import { energyCard, workCard } from "./usage.js";

const DAY_MS = 86_400_000;
const PAUSES = [["1 hour", 1], ["4 hours", 4], ["8 hours", 8], ["1 day", 24], ["1 week", 168]];
const STATES = { computing: "Computing", idle: "Ready, no work", paused: "Paused" };
const LEVELS = { problem: "bad", warning: "warning", unknown: "idle", ok: "good" };

export function machinePage(data) {
  if (!data.status.slots) {
    const jobs = h("p", h("a", { href: link({ page: "jobs" }) }, "Show its jobs"));
    return [hero("idle", "This node does not compute for others.", warnings(data), jobs), projectsCard(data), doctorCard(data)];
  }
  return [
    stateCard(data),
    projectsCard(data),
    sensorsCard(data),
    data.settings?.sensors && limitsCard(data),
    data.timeline && timelineCard(data.timeline),
    energyCard(data.energy),
    workCard(data.energy, data.credit),
    data.status.devices && devicesCard(data),
    data.settings && preferencesCard(data),
    doctorCard(data),
    machinesCard(data),
  ];
}

const warnings = (data) => data.warnings.map((text) => notice(foreign(sentence(text))));

function stateCard(data) {
  const { status, timeline, projects, works_on: [job, ...others] } = data;
  const decision = status.energy;
  // With several projects, one node's reason for being idle is not the machine's.
  const reason = projects.length > 1 ? "no project has work for this machine now" : status.reason;
  let [tone, headline] = ["idle", sentence(`ready: ${reason || "waiting for the next unit"}`)];
  if (status.paused) [tone, headline] = ["paused", sentence(status.reason.replace("run 'p2pfleet resume'", "press Resume") || "paused")];
  else if (job) {
    const more = others.length ? `, and ${others.length} more` : "";
    [tone, headline] = ["busy", ["Computing “", foreign(job.name), nameOf(job.publisher) ? "” for " : "” for publisher ", peerName(job.publisher), `${more}.`]];
  }
  const order = decision.order;
  const held = order && order.kind !== "auto" && (order.until_ms ?? Infinity) > (timeline?.now_ms ?? Date.now());
  return hero(
    tone,
    headline,
    status.resumes_ms > 0 && status.paused && note(`That is in ${duration(status.resumes_ms / 1000)}.`),
    !status.paused && job?.purpose && note("Its publisher says: “", foreign(job.purpose), `” (${job.subject})`),
    !status.paused && decision.code !== "free" && note(sentence(decision.sentence)),
    warnings(data),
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
