// Show the machine's state and its reason as the node words them, with a link to the setting.

import { h } from "./dom.js";
import { count, duration, sentence } from "./format.js";
import { foreign, hero, nameOf, note, notice, peerName } from "./parts.js";
import { act, link } from "./session.js";
import { upgradeButton } from "./upkeep.js";

const PAUSES = [["1 hour", 1], ["4 hours", 4], ["8 hours", 8], ["1 day", 24], ["1 week", 168]];

const reword = (text) => text.replace("run 'p2pfleet resume'", "press Resume").replace("; run 'p2pfleet upgrade'", "");
/** Whether the owner's pause is in force. */
export const isHeld = ({ energy: { order } }, nowMs = Date.now()) => order && order.kind !== "auto" && (order.until_ms ?? Infinity) > nowMs;
/** Limits that only wait for a source's data count as one. */
const lacksData = ({ text }) => text.startsWith("no data on");

/** The other limits that are against computing now. */
const otherLimits = (status) => status.energy.limits.filter(({ preference }) => preference && preference !== status.state.setting);

/** What the sources advise about the readings that the node waits for. */
const remedies = (status) => [...new Set(status.energy.sources.flatMap(({ hints }) => Object.values(hints ?? {})))];

/** Why the setting with this key holds the machine back now, if it does. */
export function heldBy(status, key) {
  const state = status.state;
  return state.setting === key ? state.sentence : otherLimits(status).find(({ preference }) => preference === key)?.text;
}

/** The state as a page's headline. */
export function stateHero(status, more) {
  if (!status.slots && !status.paused) return hero("idle", "This node does not compute for others.", more);
  const state = status.state;
  return hero(state.kind === "computing" ? "busy" : state.kind, foreign(sentence(reword(state.sentence))), more);
}

export function stateCard(data) {
  const { status, works_on: [job, ...others] } = data;
  const state = status.state;
  if (state.kind !== "computing" || !job) return stateHero(status, details(data));
  const publisher = [nameOf(job.publisher) ? "" : "publisher ", peerName(job.publisher)];
  return hero(
    "busy",
    ["Computing “", foreign(job.name), "” for ", publisher, others.length ? `, and ${others.length} more.` : "."],
    job.purpose && note("Its publisher says: “", foreign(job.purpose), `” (${job.subject})`),
    job.progress && taskProgress(job.progress),
    state.sentence !== "computing" && note(sentence(state.sentence)),
    details(data),
  );
}

/** How far all volunteers together are with the job. */
function taskProgress({ done, total, text }) {
  const range = { role: "progressbar", "aria-label": "The job's progress", "aria-valuemax": total, "aria-valuenow": done };
  return h("div", h("div.progress.thin", range, h("span.settled", { style: { width: `${(100 * done) / Math.max(1, total)}%` } })), note(`The job has results for ${text}.`));
}

/** What follows the state on the first page: when and how a pause ends, warnings, and the buttons. */
function details({ status, settings, timeline, warnings, doctor, upkeep, outdated, car_clock_rate: rate }) {
  const problems = doctor?.filter(({ level }) => level === "problem").length;
  const notices = [
    rate && notice(`This is a test car, whose clock runs ${rate} times as fast. Pauses, the ages of readings and the last 24 hours are in its time.`),
    warnings.map((text) => notice(foreign(sentence(text)))),
    upkeep && outdated && h("div.buttons", { "data-key": "upgrade" }, upgradeButton("primary")),
    problems > 0 && notice(["The ", h("a", { href: link({ page: "settings", setting: "health" }) }, "health checks"), ` found ${count(problems, "problem")}.`]),
  ];
  if (!status.slots && !status.paused) return [notices, h("p", h("a", { href: link({ page: "jobs" }) }, "Show its jobs"))];
  const change = (selector, setting, text) => Object.hasOwn(settings?.values ?? {}, setting) && h(selector, { "data-key": setting, href: link({ page: "settings", setting }) }, text);
  const { kind, setting } = status.state;
  const held = isHeld(status, timeline?.now_ms);
  const silent = otherLimits(status).filter(lacksData).slice(1);
  const pauseFor = (event) => {
    event.preventDefault();
    act("pause", { for_ms: event.target.elements.hours.value * 3_600_000 });
  };
  const main = change(kind === "computing" || setting === "pause_on_drive" ? "a.button" : "a.button.primary", setting, "Change this limit");
  return [
    kind === "paused" && status.resumes_ms > 0 && note(`That is in ${duration(status.resumes_ms / 1000)}.`),
    kind === "paused" && remedies(status).map((text) => note(foreign(text))),
    kind === "paused" && otherLimits(status).filter((one) => !silent.includes(one)).map(({ preference, text }) => note(`Also: ${text}. `, change("a", preference, "Change"))),
    kind === "paused" && silent.length > 0 && note(`${count(silent.length, "more limit")} also lack${silent.length > 1 ? "" : "s"} data.`),
    notices,
    h(
      "div.buttons",
      { "data-key": "controls" },
      main,
      h(held || !(main || (upkeep && outdated)) || kind === "computing" ? "button.primary" : "button", { "data-key": "pause", onclick: () => act(held ? "resume" : "pause") }, held ? "Resume" : "Pause"),
      h(
        "form.joined",
        { "data-key": "for", onsubmit: pauseFor },
        h("button", "Pause for"),
        h("select", { name: "hours", "aria-label": "Length of the pause" }, PAUSES.map(([name, value]) => h("option", { value }, name))),
      ),
      !held && h("button", { onclick: () => act("finish") }, "Finish running units, then stop"),
    ),
  ];
}
