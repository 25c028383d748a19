// The developer's page: what is the network doing?

import { certificateCard } from "./certificate.js";
import { discoveryCard, foundBy } from "./discovery.js";
import { h } from "./dom.js";
import { clock, count, number, sentence, shortPeer } from "./format.js";
import { graph } from "./graph.js";
import { jobLine } from "./jobs.js";
import { membersCard } from "./members.js";
import { badge, foreign, hero, isCaught, note, notice, onlyVolunteers, peerName, table, verdict, wideCard } from "./parts.js";
import { gather, stateOf } from "./peers.js";
import { reputationCard } from "./reputation.js";
import { controls, nodeLink, publishButton } from "./testnet.js";
import { volunteersCard } from "./volunteers.js";

const ROWS_SHOWN = 200;

export function networkPage(data) {
  const peers = gather(data);
  const rates = !data.status || !onlyVolunteers(data.status) || peers.some((one) => one.record);
  return [
    overview(peers, data),
    data.roster && membersCard(data),
    rates && reputationCard(peers),
    data.certificate && certificateCard(data),
    discoveryCard(peers, data),
    nodesCard(peers, data, rates),
    data.volunteers && volunteersCard(data),
    data.bans?.length > 0 && bansCard(data.bans),
  ];
}

/** What a publisher's data folder has, without its node. */
export function storedNetwork(data) {
  return [data.reputation && reputationCard(gather(data)), data.certificate && certificateCard(data)];
}

function overview(peers, data) {
  const up = peers.filter((one) => one.up).length;
  // The user's publisher is no node of the testnet, and is not missed while it does not run.
  const expected = peers.filter((one) => one.up || one.member?.process).length;
  const caught = peers.filter((one) => isCaught(one.record)).length;
  const state = data.testnet ? `${up} of ${count(expected, "node")} ${up === 1 ? "is" : "are"} up` : `Connected to ${count(data.status.peers, "peer")}`;
  const job = data.jobs?.find((one) => one.own);
  // The job comes last, so that its changing text moves no button.
  const side = [data.testnet && h("div.buttons", { "data-key": "publish" }, publishButton(data)), data.testnet && controls(data), job && jobLine(job)].filter(Boolean);
  return hero(
    caught ? "warning" : up > 1 ? "good" : "idle",
    `${state}${caught ? `; ${number(caught)} ${caught === 1 ? "was" : "were"} caught lying` : ""}.`,
    !data.testnet && up <= 1 && note("The node keeps looking. The health checks on the page Settings test its bootstrap addresses."),
    data.warnings?.map((text) => notice(foreign(sentence(text)))),
    h("div.stage", { "data-key": "stage" }, graph(peers), side.length > 0 && h("div.side", side)),
  );
}

function nodesCard(peers, { testnet }, rates) {
  const name = ({ member, peer }) => (member ? [nodeLink(member), " ", peer && h("span.mono.peer.id", { title: peer }, shortPeer(peer))] : peerName(peer));
  const state = (one) => {
    const { tone, word, reason } = stateOf(one);
    return [badge(tone, sentence(word).slice(0, -1)), one.member ? one.member.status?.paused && reason && note(foreign(sentence(reason))) : one.up && note(foreign(one.seen.software))];
  };
  const columns = [
    ["Node", name],
    ["State", state],
    !testnet && ["Found by", (one) => one.seen && foundBy(one.seen)],
    rates && ["Record", (one) => !one.chosen && verdict(one.record)],
    rates && [">Reputation", (one) => one.record?.score.toFixed(2) ?? "–"],
  ].filter(Boolean);
  return wideCard(
    testnet ? "Nodes" : "Peers",
    table(columns.map(([heading]) => heading), peers.slice(0, ROWS_SHOWN).map((one) => columns.map(([, cell]) => cell(one)))),
    peers.length > ROWS_SHOWN && note(`And ${number(peers.length - ROWS_SHOWN)} more.`),
  );
}

function bansCard(bans) {
  const row = (ban) => [ban.peer ? peerName(ban.peer) : ban.address, foreign(ban.reason), clock(ban.until_ms, Infinity)];
  return wideCard("Banned for invalid messages", table(["Peer or address", "Reason", "Until"], bans.slice(0, ROWS_SHOWN).map(row)));
}
