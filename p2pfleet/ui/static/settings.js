// The page on which the machine's owner changes what it gives, and to whom.

import { gpuCard, trustCard } from "./abilities.js";
import { devicesCard } from "./devices.js";
import { h } from "./dom.js";
import { duration, energy, number } from "./format.js";
import { limitsCards, place, set } from "./limits.js";
import { badge, card, command, foreign, note, table, wideCard } from "./parts.js";
import { hoursCard, programsCard, publishersCard } from "./preferences.js";
import { profileCard } from "./profile.js";
import { sharesCard } from "./projects.js";
import { act } from "./session.js";
import { isHeld, stateHero } from "./state.js";
import { upkeepCard } from "./upkeep.js";

const LEVELS = { problem: "bad", warning: "warning", unknown: "idle", ok: "good" };

export function settingsPage(data) {
  const { status, settings } = data;
  const computes = status.slots > 0;
  const editable = computes && settings?.sensors;
  return [
    stateHero(status, [
      editable && note("A limit applies as soon as you change it, and is saved in ", h("span.mono", settings.file)),
      isHeld(status, data.timeline?.now_ms) && h("div.buttons", { "data-key": "resume" }, h("button.primary", { onclick: () => act("resume") }, "Resume")),
    ]),
    settings?.sensors && [limitsCards(data), (computes || settings.values.windows.length > 0) && hoursCard(data)],
    editable && settings.values.pause_for_programs && programsCard(data),
    editable && profileCard(data),
    editable && nameCard(data),
    sharesCard(data),
    editable && publishersCard(data),
    editable && [gpuCard(data), trustCard(data)],
    computes && status.devices && devicesCard(data),
    place(doctorCard(data), status, "health"),
    machinesCard(data),
    upkeepCard(data),
  ];
}

/** Only a project's owner, publishers and hosts, and paired devices, are told the name. */
function nameCard({ node, projects, status, settings: { values: { display_name: name } } }) {
  if (!name && !projects.some(({ project }) => project) && !status.devices?.paired.length) return null;
  const save = (event) => {
    event.preventDefault();
    set(node, "display_name", event.target.elements.chosen.value.trim());
  };
  const input = h("input", { name: "chosen", value: name, maxlength: 40, placeholder: "Anonymous", autocomplete: "nickname", "aria-label": "Your name" });
  return wideCard(
    "Name",
    note("Anyone can see it on the project's public page. Leave it empty to stay unnamed; a page drops a cleared name when this node next reaches it."),
    h("form.entry", { "data-key": JSON.stringify([node, name]), "data-setting": "display_name", onsubmit: save }, input, h("button", "Save name")),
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
      ? table(["Machine", "State", ">Units", ">Energy, without GPU"], others.map(row))
      : [note("None yet. To pair two machines, run this on each with the other's id from 'p2pfleet identity show':"), command(`p2pfleet machines add NAME PEER${folder}`)],
  );
}
