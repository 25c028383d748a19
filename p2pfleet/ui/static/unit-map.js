// The map of a job's units. A cell is one unit or a range; choosing a range zooms into it.

import { legend } from "./charts.js";
import { h } from "./dom.js";
import { count, number } from "./format.js";
import { note, wideCard } from "./parts.js";
import { link } from "./session.js";

const STATES = ["open", "certified", "settled", "contested", "failed"];
const NAMES = { settled: "Final", certified: "Agreed, not yet final", open: "Open", contested: "Still disputed", failed: "Failed" };

export function unitMapCard(job, map) {
  if (!map) return wideCard("Units", note("Loading…"));
  const cell = (counts, index) => {
    const first = map.start + index * map.step;
    const end = Math.min(first + map.step, map.end);
    const [, certified, settled, contested, failed] = counts;
    const found = STATES.flatMap((state, at) => (counts[at] ? [`${map.step > 1 ? `${number(counts[at])} ` : ""}${NAMES[state].toLowerCase()}`] : []));
    const reason = map.step === 1 && failed && job.failures.find((one) => one.unit === first)?.reason;
    const label = `${map.step > 1 ? `Units ${number(first)} to ${number(end - 1)}` : `Unit ${number(first)}`}: ${found.join(", ")}${reason ? ` (${reason})` : ""}`;
    const open = () => location.assign(link(map.step > 1 ? { page: "job", job: job.id, start: first, end } : { page: "network", job: job.id, unit: first, followed: true }));
    const style = { "--settled": `${(100 * settled) / (end - first)}%`, "--agreed": `${(100 * (settled + certified)) / (end - first)}%` };
    const mark = failed ? "failed" : contested ? "contested" : "";
    return h(`button.cell.${mark}`, { "aria-label": label, title: label, tabindex: index ? -1 : 0, style, onclick: open });
  };
  const zoomed = map.end - map.start < job.units;
  const size = map.cells.length > 120 ? "small" : "";
  return wideCard(
    "Units",
    note(
      zoomed && [`Units ${number(map.start)} to ${number(map.end - 1)}. `, h("a", { href: link({ page: "job", job: job.id }) }, "Show all"), " "],
      map.step > 1 ? `Each cell is ${count(map.step, "unit")}; choose one to zoom in.` : "Each cell is one unit; choose one to see who signed it.",
    ),
    h(`div.map.${size}`, { role: "group", "aria-label": "Map of the units; move with the arrow keys", onkeydown: move }, map.cells.map(cell)),
    legend(Object.entries(NAMES).map(([state, name]) => [state, [name, h("span.note", number(job[state]))]])),
  );
}

function move(event) {
  const cells = [...event.currentTarget.children];
  const columns = cells.filter((cell) => cell.offsetTop === cells[0].offsetTop).length;
  const step = { ArrowLeft: -1, ArrowRight: 1, ArrowUp: -columns, ArrowDown: columns }[event.key];
  if (!step) return;
  event.preventDefault();
  cells[cells.indexOf(event.target) + step]?.focus();
}
