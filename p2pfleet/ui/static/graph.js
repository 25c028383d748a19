// The Network page's picture: nodes on a ring, with their connections or the path of the newest job.
//
// Nodes and names are HTML in a grid, so names wrap and never overlap. The lines are an SVG behind
// them, whose box spans the ring; places are in per cent of that box.

import { legend } from "./charts.js";
import { h } from "./dom.js";
import { count, grouped, number, sentence } from "./format.js";
import { FOUND, HEARD, isGone, isRelayed, kindOf, stateOf } from "./peers.js";
import { isCaught, peerName } from "./parts.js";
import { refresh } from "./session.js";

const NAMED_MAX = 16;
const SHAPES = {
  car: "M2 24v-5q0-2 2-2.5l5-1.2 4.2-5q1-1.3 2.8-1.3h8q1.7 0 2.8 1.2l4.7 5.1 4.5 1.1q2 .5 2 2.6v5q0 1-1 1h-2.3a4.7 4.7 0 0 0-9.4 0h-10.6a4.7 4.7 0 0 0-9.4 0h-2.3q-1 0-1-1zM12.3 15.3h6.9v-4.2h-3q-.8 0-1.3.7zM21 15.3h7.6l-3.3-3.6q-.6-.6-1.4-.6h-2.9zM6.6 25a3.4 3.4 0 1 0 6.8 0a3.4 3.4 0 1 0-6.8 0M26.6 25a3.4 3.4 0 1 0 6.8 0a3.4 3.4 0 1 0-6.8 0",
  laptop: "M8 11q0-2 2-2h20q2 0 2 2v14H8zM10.5 11.5v11h19v-11zM4 26.5h32q0 3-3 3H7q-3 0-3-3z",
  publisher: "M6 19 33 8l-5 23-8.5-6.5-4 5.5-1-8zM17 22l.3 3.5 1.2-2.5L28 13z",
};

// What the lines show. Until the user chooses, that is the newest job's path once there is one.
let chosenView;

export function graph(all) {
  const peers = all.filter((one) => one.up || one.member || isCaught(one.record));
  const named = peers.length <= NAMED_MAX;
  const places = (named ? rows : ring)(peers);
  const reachable = new Set(peers.filter((one) => one.up && !isGone(one.member)).map((one) => one.peer));
  const drawn = (ends) => ends.every((peer) => reachable.has(peer));
  const lines = connections(peers).filter(({ ends }) => drawn(ends));
  const hops = peers.filter((one) => one.member?.heard?.from).map(({ peer, member: { heard } }) => ({ ends: [heard.from, peer], kind: heard.by }));
  const view = hops.length ? (chosenView ?? "job") : "found";
  const arrows = view === "job" ? hops.filter(({ ends }) => drawn(ends)) : [];

  const classOf = (line) => (line.relayed ? "relayed" : view === "found" ? line.kind : "faint");
  const path = ([kind, some]) => h(`path.${kind}`, { d: some.map(({ ends }) => `M${places.get(ends[0])}L${places.get(ends[1])}`).join("") });
  const arrow = ({ ends, kind }) => {
    const [x1, y1, x2, y2] = ends.flatMap((peer) => places.get(peer)).map((value) => `${value}%`);
    return h(`line.hop.by-${kind}`, { x1, y1, x2, y2, "marker-end": "url(#head)" });
  };
  const head = h("marker", { id: "head", markerUnits: "userSpaceOnUse", markerWidth: 12, markerHeight: 12, refX: named ? 40 : 22, refY: 6, orient: "auto" }, h("path", { d: "M0 0l12 6-12 6z" }));
  const kinds = grouped(lines, classOf);
  const entry = (words, prefix) => ([kind, some]) => [`edge.${prefix}${kind}`, [words[kind] ?? kind, h("span.note", number(some.length))]];
  const choice = (value, text) => h("button.small", { "aria-pressed": String(view === value), onclick: () => ((chosenView = value), refresh()) }, text);
  return h(
    "figure.network",
    { "data-key": "graph" },
    h(
      `div.graph.${named ? "named" : "crowd"}`,
      { role: "group", "aria-label": `${count(peers.length, "node")} with ${count(lines.length, "connection")}` },
      h("svg.lines", { "aria-hidden": "true" }, h("svg", { viewBox: "0 0 100 100", preserveAspectRatio: "none" }, kinds.map(path)), head, arrows.map(arrow)),
      peers.map((one, index) => vertex(one, places.get(one.peer), named && seat(index, peers.length))),
    ),
    h(
      "figcaption",
      hops.length > 0 && h("div.views", { role: "group", "aria-label": "The lines show" }, choice("found", "Peer discovery"), choice("job", "Spread of the job")),
      legend([...grouped(arrows, (one) => one.kind).map(entry(HEARD, "by-")), ...kinds.map(entry({ ...FOUND, relayed: "relayed", faint: "connection", direct: "direct" }, ""))]),
    ),
  );
}

/** One line for each connected pair. The side that dialled knows where the address came from. */
function connections(peers) {
  const lines = new Map();
  for (const { peer, member } of peers) {
    for (const seen of member?.peers ?? []) {
      const ends = [peer, seen.peer].sort();
      const kind = Object.hasOwn(FOUND, seen.found_by) ? seen.found_by : "direct";
      if (!lines.has(ends.join()) || kind !== "inbound") lines.set(ends.join(), { ends, kind, relayed: isRelayed(seen) });
    }
  }
  return [...lines.values()];
}

/** The row and side of a named node: the first is at the top, and the others follow clockwise. */
function seat(index, all) {
  const side = index === 0 ? "top" : 2 * index === all ? "bottom" : 2 * index < all ? "right" : "left";
  return { side, row: Math.min(index, all - index) };
}

/** Places on an ellipse, in rows of equal height. */
function rows(peers) {
  const total = Math.floor(peers.length / 2) + 1;
  const place = (_, index) => {
    const { side, row } = seat(index, peers.length);
    const height = (4 * row) / peers.length - 1;
    const across = { left: -1, right: 1 }[side] ?? 0;
    return [50 + across * 50 * Math.sqrt(1 - height ** 2), (100 * (row + 0.5)) / total];
  };
  return new Map(peers.map((one, index) => [one.peer, place(one, index)]));
}

/** Places on a circle. The only node whose connections are known is in the centre. */
function ring(peers) {
  const known = peers.filter((one) => one.member);
  const around = known.length === 1 ? peers.filter((one) => !one.member) : peers;
  const place = (angle) => [50 + 46 * Math.sin(angle), 50 - 46 * Math.cos(angle)];
  return new Map([[known[0]?.peer, [50, 50]], ...around.map((one, index) => [one.peer, place((2 * Math.PI * index) / around.length)])]);
}

function vertex(one, [x, y], seated) {
  const [kind, { word, tone, reason }, car] = [kindOf(one), stateOf(one), one.member?.car];
  const caught = isCaught(one.record) && (one.record.fault ? "caught breaking the protocol" : "caught lying");
  const told = [word, car && `${car.charge_pct} % charged`, caught].filter(Boolean).join(", ");
  const style = seated ? { "--out": Math.abs(x - 50) / 50, "grid-row": seated.row + 1 } : { left: `${x}%`, top: `${y}%` };
  return h(
    `div.vertex.${kind}.${tone}.${isGone(one.member) ? "gone" : ""}.${caught ? "caught" : ""}.${seated ? seated.side : ""}`,
    { "data-key": one.peer || one.name, style, title: [`${one.name}: ${told}.`, reason && sentence(reason)].filter(Boolean).join(" ") },
    h("span.disc", h("svg", { viewBox: "0 0 40 40", role: "img", "aria-label": kind === "laptop" ? "computer" : kind }, h("path", { d: SHAPES[kind] }))),
    seated &&
      h(
        "span.label",
        h("span.name", one.member ? one.name : peerName(one.peer)),
        h("span.state", caught && one.up ? caught : word),
        car && h("span.charge", h("span.battery", { style: { "--charge": `${car.charge_pct}%` } }), `${car.charge_pct}\u00A0%`),
      ),
  );
}
