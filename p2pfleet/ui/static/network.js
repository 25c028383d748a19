// The developer's page: what is the network doing?

import { legend } from "./charts.js";
import { h } from "./dom.js";
import { clock, count, number, sentence, shortPeer } from "./format.js";
import { jobSummary } from "./jobs.js";
import { membersCard } from "./members.js";
import { badge, card, command, foreign, hero, isCaught, nameOf, note, notice, onlyVolunteers, peerName, table, verdict, wideCard } from "./parts.js";
import { reputationCard } from "./reputation.js";
import { act, link } from "./session.js";
import { volunteersCard } from "./volunteers.js";

const LABELS_MAX = 24;
const LABEL_CHARS = 18;
const ROWS_SHOWN = 200;
const MARKS = { caught: "✕", frozen: "❚❚", stopped: "–", publisher: "P" };

export function networkPage(data) {
  const peers = gather(data);
  const up = peers.filter((one) => one.up).length;
  const caught = peers.filter((one) => isCaught(one.record)).length;
  const state = data.testnet ? `${up} of ${count(peers.length, "node")} ${up === 1 ? "is" : "are"} up` : `Connected to ${count(data.status.peers, "peer")}`;
  const job = data.jobs?.find((one) => one.own);
  const rates = !data.status || !onlyVolunteers(data.status) || peers.some((one) => one.record);
  return [
    hero(
      caught ? "warning" : up > 1 ? "good" : "idle",
      `${state}${caught ? `; ${number(caught)} ${caught === 1 ? "was" : "were"} caught lying` : ""}.`,
      !data.testnet && up <= 1 && note("The node keeps looking. The health checks on the page Settings test its bootstrap addresses."),
      data.testnet && !data.status && data.absent.command && [note("To see jobs and reputations, start a publisher:"), command(`p2pfleet run --network ${data.testnet}${data.folder_option}`)],
      data.warnings?.map((text) => notice(foreign(sentence(text)))),
      job && jobSummary(job),
    ),
    data.roster && membersCard(data),
    data.volunteers && volunteersCard(data),
    graphCard(peers, data.members, rates ? card : wideCard),
    rates && reputationCard(peers),
    nodesCard(peers, data, rates),
    data.bans?.length > 0 && bansCard(data.bans),
  ];
}

/** A name that fits a picture. */
function label(peer) {
  const name = [...(nameOf(peer) ?? shortPeer(peer))];
  return name.length > LABEL_CHARS ? `${name.slice(0, LABEL_CHARS - 1).join("")}…` : name.join("");
}

/** Merge the dashboard's own nodes, the peers that they see, and the chosen node's records. */
function gather({ members, reputation, node }) {
  const peers = new Map();
  const entry = (peer) => peers.get(peer) ?? peers.set(peer, { peer, name: label(peer) }).get(peer);
  for (const member of members.filter((one) => one.peer)) {
    Object.assign(entry(member.peer), { member, name: member.name, up: Boolean(member.status), chosen: member.key === node });
  }
  for (const seen of members.flatMap((member) => member.peers)) {
    const found = Object.assign(entry(seen.peer), { seen });
    found.up ??= true;
  }
  for (const record of reputation ?? []) entry(record.peer).record = record;
  return [...peers.values()];
}

const isRelayed = (seen) => seen.address.includes("/p2p-circuit");

function kindOf({ record, member, seen, up }) {
  if (member?.process === "frozen") return "frozen";
  if (isCaught(record)) return "caught";
  if (!up) return "stopped";
  return member?.name === "publisher" || (seen && !seen.roles.includes("volunteer") && seen.roles.includes("publisher")) ? "publisher" : "plain";
}

function graphCard(all, members, frame) {
  const peers = all.filter((one) => one.up || one.member || isCaught(one.record));
  const centre = members.length === 1 ? peers.find((one) => one.chosen) : null;
  const ring = peers.filter((one) => one !== centre);
  const places = new Map(centre ? [[centre.peer, [0, 0]]] : []);
  ring.forEach((one, index) => {
    const angle = (2 * Math.PI * index) / ring.length;
    places.set(one.peer, [135 * Math.sin(angle), -120 * Math.cos(angle)]);
  });
  const edges = new Map();
  for (const member of members) {
    for (const seen of member.peers) {
      const ends = [member.peer, seen.peer].sort();
      if (ends.every((peer) => places.has(peer))) edges.set(ends.join(), [isRelayed(seen), `M${places.get(ends[0])}L${places.get(ends[1])}`]);
    }
  }
  const lines = (relayed) => [...edges.values()].filter(([kind]) => kind === relayed).map(([, path]) => path);
  const radius = Math.max(2, Math.min(15, 300 / ring.length));
  const vertex = (one) => {
    const [kind, [x, y]] = [kindOf(one), places.get(one.peer)];
    const labelled = ring.length <= LABELS_MAX || kind === "caught" || one === centre;
    const text = ["caught", "frozen", "stopped"].includes(kind) ? `${one.name}: ${kind}` : one.name;
    return h(
      `g.vertex.${kind}`,
      { "data-key": one.peer, transform: `translate(${x} ${y})` },
      h("title", `${text} ${one.peer}`),
      h("circle", { r: radius }),
      radius > 8 && h("text.mark", { y: 5 }, MARKS[kind]),
      labelled && h("text", { y: y < 0 ? -radius - 7 : radius + 17 }, text),
    );
  };
  const description = `${count(peers.length, "node")} with ${lines(false).length} direct and ${lines(true).length} relayed connections`;
  return frame(
    "Connections",
    h(
      "svg.graph",
      { viewBox: "-200 -165 400 330", role: "img", "aria-label": description },
      h("path.direct", { d: lines(false).join("") }),
      h("path.relayed", { d: lines(true).join("") }),
      peers.map(vertex),
    ),
    legend([["direct", ["Direct", h("span.note", lines(false).length)]], ["relayed", ["Relayed", h("span.note", lines(true).length)]]]),
  );
}

function stateOf({ member, seen, up }) {
  if (member?.process === "frozen") return badge("paused", "Frozen");
  if (member && !up) return badge("idle", member.process === "running" ? "Starting" : "Stopped");
  if (!member) return up ? [badge("good", isRelayed(seen) ? "Relayed" : "Direct"), note(foreign(seen.software))] : badge("idle", "Not connected");
  const { paused, reason } = member.status;
  return h("span", { title: reason && sentence(reason) }, paused ? badge("paused", "Paused") : reason ? badge("good", "Up") : badge("busy", "Computing"));
}

function nodesCard(peers, { testnet }, rates) {
  const button = (member, action, label, disabled) =>
    h("button.small", { "aria-label": `${label} ${member.name}`, disabled, onclick: () => act(action, {}, member.key) }, label);
  const faults = (member) =>
    member?.process &&
    h(
      "span.buttons",
      button(member, "kill", "Kill", member.process === "stopped"),
      member.process === "frozen" ? button(member, "thaw", "Thaw") : button(member, "freeze", "Freeze", member.process === "stopped"),
      button(member, "restart", "Restart"),
    );
  const name = ({ member, peer }) => [
    member && [h("a", { href: link({ page: member.name === "publisher" ? "jobs" : "machine", node: member.key }) }, member.name), " "],
    member ? h("span.mono.peer", { title: peer }, shortPeer(peer)) : peerName(peer),
    member?.set_to_lie && h("span.note", " set to lie"),
  ];
  const row = (one) => [name(one), stateOf(one), ...(rates ? [one.chosen ? "" : verdict(one.record), one.record?.score.toFixed(2) ?? "–"] : []), ...(testnet ? [faults(one.member)] : [])];
  return wideCard(
    testnet ? "Nodes" : "Peers",
    table(["Node", "State", ...(rates ? ["Record", ">Reputation"] : []), ...(testnet ? ["Faults"] : [])], peers.slice(0, ROWS_SHOWN).map(row)),
    peers.length > ROWS_SHOWN && note(`And ${number(peers.length - ROWS_SHOWN)} more.`),
  );
}

function bansCard(bans) {
  const row = (ban) => [ban.peer ? peerName(ban.peer) : ban.address, foreign(ban.reason), clock(ban.until_ms, Infinity)];
  return wideCard("Banned for invalid messages", table(["Peer or address", "Reason", "Until"], bans.slice(0, ROWS_SHOWN).map(row)));
}
