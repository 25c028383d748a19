// A control for every limit that can pause or slow down the node. Each is saved when it is changed.

import { h } from "./dom.js";
import { count, dataSize, memorySize, sentence } from "./format.js";
import { badge, foreign, note, wideCard } from "./parts.js";
import { senses } from "./sensors.js";
import { act, route, toast } from "./session.js";
import { heldBy } from "./state.js";

const MEMORY_MB = [256, 512, 1024, 1536, 2048, 3072, 4096, 6144, 8192, 12288, 16384, 24576, 32768, 49152, 65536, 98304, 131072, 262144, 524288];
const CELSIUS = [60, 65, 70, 75, 80, 85, 90, 95, false];
const DAILY_MB = [50, 100, 250, 500, 1000, 2000, 5000, 10_000, 20_000, 50_000, 100_000, false];
const POWER = { any: "Any", cheap: "Within the limits", solar: "Solar surplus", "solar-or-cheap": "Solar, or the limits" };

/**
 * The limits by card, as [key of node.toml, label, help, options]. The value false is no limit.
 * Options: `steps` and `show` make a list; `box` a checkbox that is ticked at that value; otherwise it
 * is a number, `required` or not. A limit has no effect without `needs`: a sensor, or true or false.
 */
function limits(data) {
  const { machine, currency, values } = data.settings;
  const memory = { steps: MEMORY_MB.filter((mb) => mb <= machine.memory_mb), show: (mb) => `${memorySize(mb)} of ${memorySize(machine.memory_mb)}` };
  const cores = { steps: Array.from({ length: machine.cores }, (_, index) => index + 1), show: (value) => `${value} of ${count(machine.cores, "core")}` };
  const anyOf = (...sensors) => sensors.some((name) => senses(data, name));
  const car = anyOf("is_in_park", "is_moving", "speed_km_per_h", "is_ignition_on", "is_cable_connected");
  const priced = (sensor) => values.power_source !== "solar" && sensor;
  const restarts = "A change restarts the node.";
  return {
    Limits: [
      ["slots", "Cores", "Fewer cores keep the machine quieter and cooler.", cores],
      ["total_memory_mb", "Memory", "Work that needs more is left to others.", memory],
      ["cpu_percent", "Processor share (%)", "Share of the time that units may compute.", { required: true }],
      ["daily_mb", "Data a day", "Downloads and uploads. At the limit, work waits until midnight.", { steps: DAILY_MB, show: dataSize }],
      ["max_cpu_celsius", "Heat", "Work slows down near this processor temperature, and pauses at it.", { steps: CELSIUS, show: (value) => `Up to ${value} °C`, needs: "cpu_celsius" }],
      ["max_others_cpu_pct", "Other programs (%)", "Pause while they use more of the processor."],
      ["min_soc_pct", "Battery floor (%)", "Pause below this charge.", { needs: "state_of_charge_pct" }],
      ["run_if_user_active", "Only when I am away", "Work waits until nobody has used this machine for a while.", { box: false }],
      ["run_on_battery", "Only on mains", "Pause while this machine runs on its battery.", { box: false, needs: !car && "state_of_charge_pct" }],
      ["keep_awake", "Keep awake", "While this machine has work and is on mains. The display may sleep, and closing the lid still sleeps.", { box: true }],
    ],
    Car: [
      ["reserve_range_km", "Range to keep (km)", "Beyond the next trip.", { needs: "range_km" }],
      ["max_cabin_celsius", "Cabin heat (°C)", "Pause at this temperature.", { needs: "cabin_celsius" }],
      ["max_battery_celsius", "Battery heat (°C)", "Pause at this temperature.", { needs: "battery_celsius" }],
      ["min_outside_celsius", "Cold outside (°C)", "Pause at this temperature.", { needs: "outside_celsius" }],
      ["only_parked", "Only when parked", "", { box: true, needs: car }],
      ["pause_on_drive", "Pause while driving", "", { box: true, needs: car }],
      ["only_plugged", "Only when plugged in", "", { box: true, needs: "is_cable_connected" }],
      ["never_wake_vehicle", "Let the car sleep", "", { box: true, needs: "is_awake" }],
      ["pause_on_user_present", "Pause with someone in the car", "", { box: true, needs: "is_user_present" }],
      ["pause_on_climate", "Pause while it heats or cools", "", { box: true, needs: "is_climate_on" }],
      ["pause_on_update", "Pause during its updates", "", { box: true, needs: "is_updating" }],
      ["pause_on_sentry", "Pause in sentry mode", "", { box: true, needs: "is_sentry_on" }],
    ],
    Electricity: [
      ["power_source", "Power source", "The limits are those for price and CO₂. Solar surplus needs a grid meter.", { steps: Object.keys(POWER), show: (value) => POWER[value], needs: anyOf("price_per_kwh", "carbon_g_per_kwh", "grid_power_w") }],
      ["max_price_per_kwh", `Price limit (${currency || "price"} per kWh)`, "Pause above this price.", { needs: priced("price_per_kwh") }],
      ["max_carbon_g_per_kwh", "CO₂ limit (g per kWh)", "Pause above this figure.", { needs: priced("carbon_g_per_kwh") }],
    ],
    "More limits": [
      ["memory_mb", "Memory for one unit", restarts, memory],
      ["unit_cpu_s", "Time for one unit (s)", `Jobs that ask for more are skipped. ${restarts}`, { required: true }],
      ["disk_mb", "Disk space (MiB)", `For models, inputs and results. ${restarts}`, { required: true }],
      ["daily_kwh_cap", "Energy a day (kWh)", `At the limit, work waits until midnight.${values.gpu ? " The GPU is not counted." : ""}`],
      ["session_kwh_cap", "Energy a stay (kWh)", `Until the car is driven or plugged in again.${values.gpu ? " The GPU is not counted." : ""}`, { needs: car || values.session_kwh_cap !== false }],
      ["max_power_w", "Power (W)", `Work slows down to stay below it.${values.gpu ? " The GPU is not counted." : ""}`, { needs: values.max_power_w !== false }],
      ["metered_daily_mb", "Metered data a day (MB)", "Counts only on a metered network."],
      ["dwell_s", "Wait after a pause (s)", "In case its reason returns.", { required: true }],
      ["wifi_only", "Not on a mobile network", "", { box: true }],
      ["floor_on_mains", "Battery floor on mains too", "", { box: true, needs: values.min_soc_pct !== false && "state_of_charge_pct" }],
    ],
  };
}

// A change that the node has not answered yet. Without it, a poll would put the old value back.
const pending = new Map();

/** Confirm a change. The node's warnings stay until they are dismissed. */
export const toastSaved = ({ warnings }) => toast(warnings.length ? `Saved. ${warnings.join(" ")}` : "Saved and in force.", { stays: warnings.length > 0 });

/** Save and apply one setting. Resolves to whether the node accepted it. */
export async function set(node, key, value) {
  pending.set(key, value);
  const saved = await act("configure", { [key]: value }, node);
  if (pending.get(key) === value) pending.delete(key);
  if (saved) toastSaved(saved);
  return Boolean(saved);
}

/** Mark `element` as the place of a setting, which a link can lead to, and say if it holds the node back. */
export function place(element, status, ...keys) {
  const why = keys.map((key) => heldBy(status, key)).find(Boolean);
  element.dataset.setting = keys.join(" ");
  element.classList.toggle("chosen", keys.includes(route().setting));
  if (why) element.append(h("p", badge("paused", foreign(sentence(why)))));
  return element;
}

function control({ node, status, settings }, [key, label, help, { steps, show, box, required } = {}]) {
  const value = pending.get(key) ?? settings.values[key];
  const common = { "data-live": true, "aria-label": label };
  let parts;
  if (steps) {
    // A value from node.toml is offered even if it is no step.
    const all = steps.includes(value) ? steps : [...steps, value].sort((a, b) => (a === false) - (b === false) || a - b);
    const option = (one) => h("option", { value: String(one), selected: one === value }, one === false ? "No limit" : show(one));
    parts = [label, h("select", { ...common, onchange: (event) => set(node, key, all[event.target.selectedIndex]) }, all.map(option))];
  } else if (box != null) {
    parts = [h("input", { ...common, type: "checkbox", checked: value === box, onchange: (event) => set(node, key, event.target.checked === box) }), label];
  } else {
    const [min, max] = settings.bounds?.[key] ?? [];
    const onchange = async ({ target: input }) => {
      if (input.reportValidity() && !(await set(node, key, input.value === "" ? false : input.valueAsNumber))) input.value = input.defaultValue;
    };
    parts = [label, h("input", { ...common, type: "number", value, min, max, required, step: "any", placeholder: !required && "No limit", onchange })];
  }
  return place(h("div", { "data-key": key }, h(box == null ? "label" : "label.check", parts), help && note(help)), status, key);
}

export function limitsCards(data) {
  const { status, settings } = data;
  // A limit without its sensor stays on the page while it holds the node back, so that it can be lifted.
  const offered = ([key, , , { needs = true } = {}]) =>
    key in settings.values && ((status.slots > 0 && (needs === true || senses(data, needs))) || heldBy(status, key) || key === route().setting);
  const grid = (rows) => rows.length > 0 && h("div.fields", rows.map((row) => control(data, row)));
  const heat = settings.values.max_cpu_celsius;
  return Object.entries(limits(data)).map(([title, all]) => {
    const rows = all.filter(offered);
    const fields = [grid(rows.filter((row) => row[3]?.box == null)), grid(rows.filter((row) => row[3]?.box != null))];
    if (title === "More limits") return rows.length > 0 && wideCard(title, h("details", h("summary", "Disk, energy, mobile data and single units"), fields));
    const unheated = title === "Limits" && status.slots > 0 && heat !== false && !rows.some(([key]) => key === "max_cpu_celsius");
    return rows.length > 0 && wideCard(title, fields, unheated && note(`The node can read no temperature sensor here, so the heat limit of ${heat} °C has no effect.`));
  });
}
