// The Network page's card of the reputations that a publisher keeps.

import { unitLink } from "./certificate.js";
import { legend, scoreChart } from "./charts.js";
import { h } from "./dom.js";
import { count, number, sentence } from "./format.js";
import { card, foreign, isCaught, note, peerName } from "./parts.js";

const PEERS_SHOWN = 50;

export function reputationCard(peers) {
  const rated = peers.filter((one) => one.record?.history.length);
  if (!rated.length) return card("Reputation over time", note("A publisher rates volunteers by their results in its own jobs. This node has rated none yet."));
  const caught = rated.filter((one) => isCaught(one.record));
  const series = rated.map(({ record }) => ({ points: record.history, kind: isCaught(record) ? "caught" : "honest" }));
  return card(
    "Reputation over time",
    note("The expected share of right results, as this node rates each volunteer."),
    scoreChart(`Reputation of ${count(rated.length, "volunteer")}, ${caught.length} caught lying`, series),
    legend([
      rated.length > caught.length && ["honest", `${count(rated.length - caught.length, "volunteer")} with no wrong result`],
      ...caught.slice(0, 8).map((one) => ["caught", h("span", foreign(one.name), `: ${count(one.record.contradicted, "wrong result")}`)]),
    ]),
    changesList(peers.flatMap(({ record }) => record ?? [])),
  );
}

/** A folded list of each reputation's latest changes. The lowest scores come first. */
function changesList(records) {
  const change = ({ job, unit, effect, meaning }) => note(unitLink(job, unit), ` of job ${job.slice(0, 8)} ${effect} it: ${meaning}.`);
  const entry = ({ peer, score, agreed, contradicted, fault, changes = [] }) =>
    h(
      "div",
      { "data-key": peer },
      h("p", h("strong", peerName(peer)), `: ${score.toFixed(2)}, from ${number(agreed)} right and ${count(contradicted, "wrong result")}`),
      fault && note(sentence(`proven fault: ${fault}`)),
      changes.map(change).reverse(),
    );
  const sorted = [...records].sort((one, other) => one.score - other.score || (one.peer < other.peer ? -1 : 1));
  return h(
    "details",
    { "data-key": "changes" },
    h("summary", "What changed each reputation"),
    sorted.slice(0, PEERS_SHOWN).map(entry),
    sorted.length > PEERS_SHOWN && note(`And ${number(sorted.length - PEERS_SHOWN)} more; 'p2pfleet reputation' lists all.`),
  );
}
