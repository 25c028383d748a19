// The forms for the allowed hours, the programs to pause for, and the choice of work. The node validates, saves and applies them.

import { h } from "./dom.js";
import { place, toastSaved } from "./limits.js";
import { nameOf, note, peerName, wideCard } from "./parts.js";
import { post, refresh, toast } from "./session.js";

const DAYS = ["mon", "tue", "wed", "thu", "fri", "sat", "sun"];

// While a form has unsaved input, its key stays the same, so that an update does not replace it.
const edited = new Map();
let generation = 0;

const all = (within, selector) => [...within.querySelectorAll(selector)];
const checked = (within, name) => all(within, `[name=${name}]:checked`).map((box) => box.value);
const check = (name, value, on, label = value) => h("label.check", h("input", { type: "checkbox", name, value, checked: on }), label);
const canonical = (value) => JSON.stringify(Array.isArray(value) ? value.map((item) => JSON.stringify(item)).sort() : value);

/** A card whose form shows the settings `keys` and the data `shown`. `read` returns the form's values. */
function formCard(title, { node, status, settings: { values } }, { keys, shown, read }, ...content) {
  const id = `${node} ${title}`;
  const key = edited.get(id) ?? JSON.stringify([node, generation, keys.map((name) => values[name]), shown]);
  const discard = () => {
    edited.delete(id);
    generation += 1;
    refresh();
  };
  const save = async (event) => {
    event.preventDefault();
    const form = event.target;
    const changes = Object.entries(read(form)).filter(([name, value]) => name in values && canonical(value) !== canonical(values[name]));
    try {
      if (changes.length) toastSaved(await post("configure", Object.fromEntries(changes), node));
      else toast("Nothing has changed.");
      discard();
    } catch (error) {
      form.querySelector(".problem").textContent = error.message;
    }
  };
  const oninput = (event) => {
    edited.set(id, key);
    event.currentTarget.querySelector(".saving").hidden = false;
  };
  const form = h(
    "form.preferences",
    { "data-key": key, "data-keep": true, onsubmit: save, oninput },
    content,
    h("p.problem", { role: "alert" }),
    h("div.buttons.saving", { hidden: true }, h("button.primary", "Save"), h("button", { type: "button", onclick: discard }, "Discard changes")),
  );
  return place(wideCard(title, form), status, ...keys);
}

export function hoursCard(data) {
  const touch = (event) => event.target.form.dispatchEvent(new Event("input"));
  const time = (name, label, value) => h("label.inline", label, h("input", { type: "time", name, required: true, value: value.replace("24:", "00:") }));
  const row = (window) => {
    const remove = (event) => {
      touch(event);
      event.target.closest(".window").remove();
    };
    return h(
      "div.window",
      { "data-window": JSON.stringify(window) },
      time("start", "From", window.start),
      time("end", "to", window.end),
      h("span.checks", DAYS.map((day) => check("day", day, window.days.includes(day)))),
      h("button", { type: "button", onclick: remove }, "Remove"),
    );
  };
  const add = (event) => {
    touch(event);
    const added = row({ days: DAYS, start: "22:00", end: "06:00", share_pct: 100 });
    event.target.before(added);
    added.querySelector("input").focus();
  };
  const window = (row) => {
    const [start, end] = all(row, "[type=time]").map((input) => input.value);
    const before = JSON.parse(row.dataset.window);
    return { days: checked(row, "day"), start, end: end === "00:00" && before.end === "24:00" ? "24:00" : end, share_pct: before.share_pct };
  };
  return formCard(
    "Hours",
    data,
    { keys: ["windows"], read: (form) => ({ windows: all(form, ".window").map(window) }) },
    note(`Compute only in these hours, by the node's clock (${data.settings.time_zone}). With none, at any time.`),
    data.settings.values.windows.map(row),
    h("button", { type: "button", onclick: add }, "Add hours"),
  );
}

export function programsCard(data) {
  const listed = data.settings.values.pause_for_programs;
  const read = ({ elements }) => ({ pause_for_programs: elements.programs.value.split("\n").map((line) => line.trim()).filter(Boolean) });
  const attributes = { name: "programs", rows: Math.max(2, listed.length + 1), placeholder: "blender\nCyberpunk2077.exe", spellcheck: "false", autocapitalize: "off", "aria-label": "Programs, one on each line" };
  return formCard(
    "Pause for programs",
    data,
    { keys: ["pause_for_programs"], read },
    note("While one of these runs, work stops and frees its memory and the GPU. Write the name of each program's file on its own line."),
    h("textarea", attributes, listed.join("\n")),
  );
}

export function publishersCard(data) {
  const { settings: { values, subjects }, projects, work } = data;
  // A project admits no other publishers. There, `strangers = false` only excludes the project's own.
  const inProject = projects.every(({ project }) => project);
  const listed = projects.flatMap(({ project }) => project?.publishers ?? []);
  const known = [...new Set([...listed, ...values.allow, ...values.deny, ...work.publishers.map(({ peer }) => peer)])];
  const select = (peer, label, options) => {
    const chosen = ["allow", "deny"].find((list) => values[list].includes(peer)) ?? "";
    return h("select", { "aria-label": label }, options.map(([value, text]) => h("option", { value, selected: value === chosen }, text)));
  };
  const options = [["", "Default"], ["allow", "Always"], ["deny", "Never"]];
  const topics = (name, legend) => values[name] && h("fieldset", h("legend", legend), h("div.checks", subjects.map((one) => check(name, one, values[name].includes(one)))));
  const read = (form) => {
    const peers = (list) =>
      all(form, ".publisher")
        .filter((row) => row.querySelector("select").value === list)
        .map((row) => row.querySelector("input").value.trim())
        .filter(Boolean);
    const strangers = form.elements.strangers?.checked ?? values.strangers;
    return { strangers, subjects: checked(form, "subjects"), not_subjects: checked(form, "not_subjects"), allow: peers("allow"), deny: peers("deny") };
  };
  const choices = [
    (!inProject || !values.strangers) && check("strangers", "on", values.strangers, inProject ? "Work for the project's publishers" : "Work for publishers that I have not chosen"),
    topics("subjects", "Only on these subjects (with none, on all)"),
    topics("not_subjects", "Never on these subjects"),
    note("Publishers state their jobs' subjects; nobody checks them. “Always” overrides the subjects."),
    known.map((peer) => h("div.publisher", nameOf(peer) && peerName(peer), h("input.mono", { readonly: true, value: peer, "aria-label": "Publisher" }), select(peer, `Work for ${peer}`, options))),
    h("div.publisher", h("input.mono", { placeholder: "Id of another publisher: 12D3KooW…", "aria-label": "Another publisher" }), select("", "Work for that publisher", options.slice(1, inProject ? 2 : 3))),
  ];
  const keys = ["strangers", "subjects", "not_subjects", "allow", "deny"];
  const changed = !values.strangers || keys.some((key) => values[key]?.length);
  return formCard(
    "Whom to work for",
    data,
    { keys, read, shown: [inProject, known.map((peer) => [peer, nameOf(peer)])] },
    inProject ? [note("Only the publishers that your project lists, and those that you add."), h("details", { open: changed }, h("summary", "Choose subjects or publishers"), choices)] : choices,
  );
}
