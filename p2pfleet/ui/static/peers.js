// The Network page's model of a peer: what is known of it, its kind, and its state.

import { shortPeer } from "./format.js";
import { nameOf } from "./parts.js";

/** Words for a peer's `found_by`. */
export const FOUND = { bootstrap: "bootstrap address", dht: "DHT", mdns: "mDNS", peer: "another peer", remembered: "earlier connection", page: "project page", inbound: "dialled in" };
/** Words for a job's `heard.by`. */
export const HEARD = { gossip: "gossip", publisher: "sent directly", repair: "anti-entropy", disk: "known before its restart" };

/** Merge the dashboard's own nodes, the peers that they see, and the chosen node's records. */
export function gather({ members, reputation, node }) {
  const peers = new Map();
  const entry = (peer) => peers.get(peer) ?? peers.set(peer, { peer, name: `${nameOf(peer) ?? ""} ${shortPeer(peer)}`.trim() }).get(peer);
  for (const member of members) {
    peers.set(member.peer || member.key, { peer: member.peer, member, name: member.name, up: Boolean(member.status), chosen: member.key === node });
  }
  for (const seen of members.flatMap((member) => member.peers)) {
    const found = Object.assign(entry(seen.peer), { seen });
    found.up ??= true;
  }
  for (const record of reputation ?? []) entry(record.peer).record = record;
  return [...peers.values()];
}

export const isRelayed = (seen) => seen.address.includes("/p2p-circuit");

/** Whether a testnet's car has left home, and so the network. */
export const isGone = (member) => Boolean(member?.car) && member.car.place !== "parked";

/** car, publisher or laptop. Nodes do not tell their peers that they are cars. */
export function kindOf({ member, seen }) {
  if (member) return member.kind;
  return seen?.roles.includes("publisher") && !seen.roles.includes("volunteer") ? "publisher" : "laptop";
}

/** A `word` for the state, its `tone`, and the node's `reason` for not computing. */
export function stateOf({ member, seen, up }) {
  if (!member) return up ? { tone: "good", word: isRelayed(seen) ? "relayed" : "connected" } : { tone: "idle", word: "not connected" };
  if (member.process === "frozen") return { tone: "paused", word: "frozen" };
  if (!up) return { tone: "idle", word: { running: "starting", stopped: "stopped" }[member.process] ?? "not running" };
  const { car, status: { paused, reason } } = member;
  if (isGone(member)) return { tone: car.place === "driving" ? "paused" : "idle", word: car.place, reason };
  if (paused) return { tone: "paused", word: car ? "parked, paused" : "paused", reason };
  if (member.kind === "publisher") return { tone: "good", word: "up" };
  return reason ? { tone: "good", word: car ? "parked" : "idle", reason } : { tone: "busy", word: "computing" };
}
