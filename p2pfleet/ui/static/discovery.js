// In words: how each node found its peers, and from whom it first heard of the newest job.

import { h } from "./dom.js";
import { grouped, number } from "./format.js";
import { foreign, note, peerName, table, wideCard } from "./parts.js";
import { FOUND, HEARD } from "./peers.js";

const NAMES_SHOWN = 8;

export const foundBy = (seen) => [FOUND[seen.found_by] ?? "unknown", seen.found_through && [": ", peerName(seen.found_through)]];

export function discoveryCard(peers, { newest_job: job }) {
  const names = (some) => [
    some.slice(0, NAMES_SHOWN).map((seen, index) => [index > 0 && ", ", peerName(seen.peer), seen.found_through && [" (through ", peerName(seen.found_through), ")"]]),
    some.length > NAMES_SHOWN && ` and ${number(some.length - NAMES_SHOWN)} more`,
  ];
  const found = (member) => grouped(member.peers, (seen) => seen.found_by).map(([by, some]) => h("div", h("span.note", `${FOUND[by] ?? "unknown"}: `), names(some)));
  const heard = ({ peer, heard }) => {
    if (peer === job.publisher) return h("span.note", "published here");
    if (!heard) return h("span.note", "not heard of");
    return h("div", h("span.note", `${HEARD[heard.by] ?? heard.by}${heard.from ? ": " : ""}`), heard.from && peerName(heard.from));
  };
  const row = ({ member }) => [member.name, member.peers.length ? found(member) : h("span.note", "no connection"), ...(job ? [heard(member)] : [])];
  return wideCard(
    "Discovery and gossip",
    note("A node dials addresses from the network file, the DHT or mDNS, and other peers dial in."),
    job && note("The newest job is “", foreign(job.name), "”. A publisher sends a job directly to its own peers; gossip carries it to the others, and anti-entropy to those that were away."),
    h("div.discovery", table(["Node", "How it found its peers", ...(job ? ["How it first heard of the job"] : [])], peers.filter((one) => one.member && one.up).map(row))),
  );
}
