// The Network page's card of the reputations that a publisher keeps.

import { legend, scoreChart } from "./charts.js";
import { h } from "./dom.js";
import { count } from "./format.js";
import { card, foreign, isCaught, note } from "./parts.js";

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
  );
}
