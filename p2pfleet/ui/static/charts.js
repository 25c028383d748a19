// Charts. The plot is an SVG that stretches; labels are HTML, so they keep their size on a phone.

import { h } from "./dom.js";
import { clock } from "./format.js";

function frame(description, labels, fromMs, toMs, marks) {
  const box = { viewBox: "0 0 100 100", preserveAspectRatio: "none", "aria-hidden": "true" };
  const times = [0, 0.5, 1].map((part) => h("span", clock(fromMs + part * (toMs - fromMs), toMs - fromMs)));
  return h(
    "div.chart",
    { role: "img", "aria-label": description },
    h("div.y-axis", labels.map((label) => h("span", label))),
    h("svg", box, h("path.grid", { d: "M0 0H100M0 50H100M0 100H100" }), marks),
    h("div.x-axis", times),
  );
}

/** Bars of equal duration. `label` formats a value for the axis. */
export function barChart(description, values, fromMs, toMs, label) {
  const largest = Math.max(...values) || 1;
  const power = 10 ** Math.floor(Math.log10(largest));
  const top = [1, 2, 4, 6, 8, 10].find((step) => step * power >= largest) * power;
  const width = 100 / values.length;
  const bar = (value, index) => `M${(index + 0.1) * width} 100v${(-100 * value) / top}h${0.8 * width}V100z`;
  const marks = h("path.bars", { d: values.map(bar).join("") });
  return frame(description, [label(top), label(top / 2), "0"], fromMs, toMs, marks);
}

/** Step lines of scores from 0 to 1. Each series has `points` ([ms, score]) and a CSS class `kind`. */
export function scoreChart(description, series) {
  const times = series.flatMap((one) => [one.points[0][0], one.points.at(-1)[0]]);
  const span = Math.max(1000, Math.max(...times) - Math.min(...times));
  const [fromMs, toMs] = [Math.min(...times) - span / 20, Math.min(...times) + span * 1.05];
  const line = ({ points, kind }) => {
    const steps = points.map(([ms, score]) => `H${(100 * (ms - fromMs)) / (toMs - fromMs)}V${100 * (1 - score)}`);
    return h(`path.line.${kind}`, { d: `M0 ${100 * (1 - points[0][1])}${steps.join("")}H100` });
  };
  return frame(description, ["1", "0.5", "0"], fromMs, toMs, series.map(line));
}

/** `entries` are [CSS class of the swatch, text]. */
export function legend(entries) {
  return h("ul.legend", entries.filter(Boolean).map(([kind, text]) => h("li", h(`span.swatch.${kind}`), text)));
}
