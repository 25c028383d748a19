// Set up a car: the node tries the source's broker, and saves it with the owner's decisions on rules.

import { h } from "./dom.js";
import { sentence } from "./format.js";
import { badge, foreign, hero, note, notice, tiles, wideCard } from "./parts.js";
import { post, refresh, toast } from "./session.js";

/** The open form: the id of its `trial`, what the node refused, and whether to drop other sources. */
let draft = null;
let justSaved = false;
const newDraft = () => ({ trial: "", problem: "", only: false });

export const lacksSource = ({ car }) => car?.sources.length === 0;

/** What a car without a source shows in place of its state, which would only name a missing value. */
export function setupPage(data) {
  const others = data.warnings.filter((text) => !text.includes("telemetry setup"));
  const why = note("It computes only once it knows that the car is parked and charged. It learns that from a program that you already run. It only listens, and never wakes the car or reads its location.");
  return [hero("paused", "Set up your car.", why, others.map((text) => notice(foreign(sentence(text))))), formCard(data)];
}

export function carCard(data) {
  const { car } = data;
  if (!car) return null;
  if (draft) return formCard(data);
  const open = () => {
    draft = newDraft();
    refresh();
  };
  const list = (title, items) => items.length > 0 && [h("h3", title), h("ul.bullets", items.map((text) => h("li", text)))];
  return wideCard(
    "Your car",
    h("p", `Source: ${car.sources.join(" and ")}`, car.saved && [", car ", foreign(car.saved.car), " at ", foreign(car.saved.broker)], "."),
    car.obstacles.map(notice),
    h(
      "details",
      { open: justSaved, "data-key": "terms" },
      h("summary", { onclick: () => void (justSaved = false) }, "When it computes"),
      list("Only while", car.conditions),
      list("Turned off, so it does not check that", car.off),
    ),
    h("div.buttons", h("button", { onclick: open }, "Change the source")),
  );
}

/** Post an action. A refusal is shown in the form, and resolves to undefined. */
async function send(name, params, node) {
  const open = (draft ??= newDraft());
  open.problem = "";
  try {
    return await post(name, params, node);
  } catch (error) {
    open.problem = error.status ? error.message : "The dashboard is not reachable.";
  } finally {
    refresh();
  }
}

function formCard(data) {
  const { car, node } = data;
  const trial = draft?.trial && car.trial?.id === draft.trial ? car.trial : null;
  return wideCard("Your car", answersForm(data), h("p.problem", { "data-key": "problem", role: "alert" }, draft?.problem), trial && trialForm(trial, node));
}

async function connect(node) {
  const { elements } = document.forms.car;
  const texts = ["source", "broker", "user", "password", "car", "base"].map((name) => [name, elements[name].value]);
  const open = (draft ??= newDraft());
  open.trial = "";
  open.trial = await send("car_try", { answers: { ...Object.fromEntries(texts), tls: elements.tls.checked }, only: open.only }, node);
}

function answersForm(data) {
  const { car: { products, saved }, node } = data;
  const plain = { autocapitalize: "none", autocomplete: "off", spellcheck: "false" };
  const field = (label, help, control) => h("div", h("label", label, control), help && note(help));
  const text = (name, more) => h("input", { name, ...plain, ...more });
  const onsubmit = (event) => {
    event.preventDefault();
    event.target.lastChild.scrollIntoView({ block: "start" }); // the answer appears below the buttons
    connect(node);
  };
  // What is saved is always what was tried, so a changed answer needs a new trial.
  const oninput = () => {
    if (draft?.trial) send("car_cancel", {}, node);
    draft = newDraft();
  };
  const cancel = () => {
    send("car_cancel", {}, node);
    draft = null;
  };
  return h(
    "form.preferences",
    { name: "car", "data-key": `answers ${node}`, "data-keep": true, onsubmit, oninput },
    h(
      "div.fields",
      field("Source", "The program that reports on the car.", h("select", { name: "source" }, products.map(({ source, name }) => h("option", { value: source, selected: source === saved?.source }, name)))),
      field("Broker", "Its MQTT broker. 127.0.0.1 is the node's own computer.", text("broker", { value: saved?.broker, required: true, maxlength: 300, inputmode: "url", placeholder: "Host or host:port" })),
      field("User", "If the broker needs one.", text("user", { value: saved?.user, maxlength: 200 })),
      field("Password", saved?.has_password && "Leave it empty to keep the saved one, which is sent only to the same broker for the same user.", text("password", { type: "password", autocomplete: "new-password" })),
    ),
    h("label.check", h("input", { type: "checkbox", name: "tls", checked: saved?.tls }), "Encrypt with TLS"),
    h(
      "details",
      h("summary", "If the car is not found"),
      h(
        "div.fields",
        field("Car", products.map(({ name, car_is: what }) => `${name}: ${what}.`).join(" "), text("car", { maxlength: 200 })),
        field("Base topic", "Only if you changed it in the source.", text("base", { maxlength: 200 })),
      ),
    ),
    h("div.buttons", h("button.primary", "Connect"), !lacksSource(data) && h("button", { type: "button", onclick: cancel }, "Cancel")),
  );
}

function trialForm(trial, node) {
  const { stage, broker, cars, values, others } = trial;
  const save = async (event) => {
    event.preventDefault();
    const turnedOff = [...event.target.querySelectorAll("[name=off]:checked")].map((box) => box.value);
    const saved = await send("car_save", { trial: trial.id, turn_off: turnedOff }, node);
    if (!saved) return;
    [draft, justSaved] = [null, true];
    toast(`Saved. ${saved.now}`, { stays: true });
    window.scrollTo(0, 0);
  };
  const choose = ({ car, base }) => () => {
    const { elements } = document.forms.car;
    [elements.car.value, elements.base.value] = [car, base];
    connect(node);
  };
  const keep = (event) => {
    draft.only = !event.target.checked;
    connect(node);
  };
  const chosen = cars.find((car) => car.chosen);
  const state = {
    connecting: ["idle", `Connecting to ${broker}…`],
    waiting: ["idle", "Connected. Waiting for the car's values…"],
    choosing: ["idle", "The broker has several cars. Which one is it?"],
    failed: ["bad", "Not connected"],
    silent: ["warning", "Connected, but nothing arrives"],
    reporting: ["good", `${chosen ? `Car ${chosen.text}` : "The car"}: ${trial.live ? "live values" : "the values that the broker has kept"}`],
  }[stage];
  const decides = trial.can_save && (stage === "reporting" || stage === "silent");
  const part = (key, ...content) => h("div.preferences", { "data-key": key }, content);
  return h(
    "form.preferences",
    { "data-key": trial.id, onsubmit: save },
    h("p", { "data-key": "stage", role: "status" }, badge(state[0], foreign(state[1]))),
    trial.trouble && part("trouble", notice(foreign(`${trial.trouble} ${trial.advice}`))),
    cars.some((car) => !car.chosen) && stage !== "waiting" && part("cars", h("div.buttons", cars.map((car) => h("button", { type: "button", disabled: car.chosen, onclick: choose(car) }, foreign(`Car ${car.text}`))))),
    values.length > 0 && part("values", tiles(values.map(({ name, text }) => [name, text]))),
    decides && [
      trial.awaited && part("awaited", note(trial.awaited)),
      others.length > 0 && part("others", h("label.check", h("input", { type: "checkbox", checked: !draft.only, onchange: keep }), `Keep using ${others.join(" and ")} as well`)),
      trial.rules.map(({ rule, name, text }) =>
        h("fieldset", { "data-key": rule }, h("legend", name), h("p", text), h("label.check", h("input", { type: "checkbox", name: "off", value: rule }), "Turn this rule off")),
      ),
      part("save", h("div.buttons", h("button.primary", stage === "silent" ? "Save anyway" : "Save"))),
    ],
  );
}
