// Energy and work by period, from the node's energy ledger and its receipts.

import { h } from "./dom.js";
import { amount, count, duration, energy, sum } from "./format.js";
import { card, foreign, note, peerName, table, tiles } from "./parts.js";

const DAY_MS = 86_400_000;

/** Today, then each calendar week (from Monday) that has an entry, as [name, rows]. */
function periods({ days, until }) {
  const monday = (day) => Date.parse(day) - ((new Date(day).getUTCDay() + 6) % 7) * DAY_MS;
  const weeks = [...new Set([until, ...days.map((row) => row.day)].map(monday))].filter(Number.isFinite);
  const name = (week) =>
    ["This week", "Last week"][(monday(until) - week) / (7 * DAY_MS)] ??
    `Week of ${new Date(week).toLocaleDateString(undefined, { month: "short", day: "numeric", timeZone: "UTC" })}`;
  return [
    ["Today", days.filter((row) => row.day === until)],
    ...weeks.sort((a, b) => b - a).slice(0, 8).map((week) => [name(week), days.filter((row) => monday(row.day) === week)]),
  ];
}

/** Measurements and estimates are never added up; an estimate is marked with "≈". */
function figure(rows, key, show, knownKey) {
  const parts = [true, false].flatMap((measured) => {
    const some = rows.filter((row) => row.measured === measured && row[key] != null);
    return some.length ? [(measured ? "" : "≈\u00A0") + show(sum(some, key))] : [];
  });
  if (!parts.length) return h("span.note", rows.length ? "unknown" : "–");
  const known = knownKey ? rows.reduce((total, row) => total + row.kwh * row[knownKey], 0) / sum(rows, "kwh") : 1;
  return [parts.join(" and "), known < 0.95 && note(`for ${Math.round(known * 100)} % of it`)];
}

function energyByWeek(ledger) {
  const money = (value) => `${value.toFixed(2)} ${ledger.currency}`;
  const grams = (value) => (value >= 1000 ? amount(value / 1000, "kg") : amount(value, "g"));
  const columns = [
    [">Energy", "kwh", energy],
    [">Cost", "cost", money, "cost_known"],
    [">CO₂", "carbon_g", grams, "carbon_known"],
  ].filter(([, key]) => key === "kwh" || ledger.days.some((day) => day[key] != null));
  const row = ([name, rows]) => [name, ...columns.map(([, ...how]) => figure(rows, ...how))];
  return h(
    "details",
    { "data-key": "energy" },
    h("summary", "Energy and cost by week"),
    table(["", ...columns.map(([heading]) => heading)], periods(ledger).map(row)),
    note("≈ marks an estimate. Cost and CO₂ need a source of prices."),
    ledger.assumptions.map((text) => note(text)),
  );
}

export function workCard(ledger, done, gpu) {
  if (!ledger) return card("Work done", note("Loading…"));
  const tile = ([name, rows]) => {
    const units = rows.filter((row) => row.for === "units");
    return [name, duration(sum(units, "cpu_s")), ["of processor time", rows.length > 0 && h("div", gpu ? "Energy, without the GPU: " : "Energy: ", figure(rows, "kwh", energy))]];
  };
  const row = (job) => [[foreign(job.name), note("for ", peerName(job.publisher))], job.text];
  return card(
    "Work done",
    done.jobs > 0 && tiles([["Your accepted results", done.all, `in ${count(done.jobs, "job")}`]]),
    tiles(periods(ledger).slice(0, 2).map(tile)),
    done.jobs > 0 ? table(["Latest jobs", ">Accepted"], done.latest.map(row)) : note("Jobs appear here once their publishers have accepted your results."),
    energyByWeek(ledger),
  );
}
