// The tiles "Now": today's traffic, the sensors that report, and those that a limit waits for.

import { h } from "./dom.js";
import { dataSize, duration, rounded } from "./format.js";
import { badge, tiles, wideCard } from "./parts.js";

// Tiles that appear only while a limit waits for their sensor.
const OTHERS = {
  idle_s: "Your activity",
  others_cpu_pct: "Other programs",
  is_on_wifi: "Connection",
  is_metered: "Connection",
  grid_power_w: "Grid power",
  carbon_g_per_kwh: "CO₂ per kWh",
  outside_celsius: "Outside",
  range_km: "Range",
};

/** Whether the machine has this sensor, or a source that should report it. */
export const senses = ({ status, settings }, name) => Boolean(settings?.sensors?.includes(name) || status.readings?.[name]);

export function sensorsCard(data) {
  const { status, settings } = data;
  const readings = status.readings ?? {};
  const waiting = status.energy.limits.filter(({ code }) => code === "stale" || code === "unheard");
  const needed = new Set(waiting.flatMap((limit) => limit.sensors));
  const age = (reading) => (reading.age_s == null ? "from the tariff" : `${duration(reading.age_s)} ago`);
  const missing = (label, name) => [label, h("span.unknown", "Unknown"), badge("warning", readings[name] ? `last heard ${age(readings[name])}` : "a limit waits for it")];
  const drawn = new Set();
  const tile = (label, name, show) => {
    const reading = readings[name];
    if (!reading && !needed.has(name)) return null;
    drawn.add(name);
    if (reading?.value == null) return missing(label, name);
    return [label, show(reading.value), reading.stale ? badge("warning", `${age(reading)}, too old`) : age(reading)];
  };
  const celsius = (value) => `${Math.round(value)} °C`;
  const cable = (plugged) => (!plugged ? "Unplugged" : readings.is_charging?.value ? "Charging" : "Plugged in");
  const mains = senses(data, "state_of_charge_pct") || needed.has("is_on_battery") || readings.is_on_battery?.value;
  const shown = [
    traffic(status.traffic_today),
    tile("Battery", "state_of_charge_pct", (value) => `${Math.round(value)} %`),
    tile("Plug", "is_cable_connected", cable) ?? (mains && tile("Plug", "is_on_battery", (value) => (value ? "On battery" : "On mains"))),
    tile("Price per kWh", "price_per_kwh", (value) => `${rounded(value)} ${settings?.currency ?? ""}`),
    tile("Cabin", "cabin_celsius", celsius),
    tile("Battery pack", "battery_celsius", celsius),
    tile("Processor", "cpu_celsius", celsius),
  ];
  const others = waiting
    .filter(({ sensors }) => sensors.length && !sensors.some((name) => drawn.has(name)))
    .map(({ sensors: [name] }) => missing(OTHERS[name] ?? (name.startsWith("own_") ? "This node's use" : "Car"), name));
  const all = [...shown.filter(Boolean), ...new Map(others.map((one) => [one[0], one])).values()];
  return all.length > 0 && wideCard("Now", tiles(all));
}

function traffic(today) {
  if (!today) return null;
  const { used_mb: used, limit_mb: limit } = today;
  const bar = limit != null && h("span.progress.thin", { "aria-hidden": "true" }, h("span.settled", { style: { width: `${Math.min(100, (100 * used) / limit)}%` } }));
  const most = limit == null ? "no limit" : `of ${dataSize(limit)}`;
  return ["Data today", dataSize(used), [today.mobile ? "offline on a mobile network" : most, bar]];
}
