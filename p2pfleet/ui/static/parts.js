// Building blocks that several pages use.

import { h } from "./dom.js";
import { shortPeer } from "./format.js";

const GLYPHS = { good: "✓", busy: "▶\uFE0E", idle: "○", paused: "❚❚", warning: "!", bad: "✕" };

export const glyph = (tone) => h(`span.glyph.${tone}`, { "aria-hidden": "true" }, GLYPHS[tone]);
export const badge = (tone, text) => h(`span.badge.${tone}`, glyph(tone), text);
export const note = (...content) => h("p.note", content);
export const command = (text) => h("pre", h("code", text));
export const notice = (text) => h("p.notice", glyph("warning"), h("span", text));

let names = {};

/** Set the names that the server has for peers, before a page is drawn. */
export const useNames = (given) => (names = given ?? {});
export const nameOf = (peer) => names[peer]?.name;

/** A peer's name, else its `former` one. The end of its id follows if the name alone does not identify it. */
export function peerName(peer, former = "") {
  const { name = former, ambiguous = true } = names[peer] ?? {};
  return h("span", { title: peer }, name && foreign(name), name && ambiguous && " ", ambiguous && h(`span.mono.peer${name ? ".id" : ""}`, shortPeer(peer)));
}

/** Text that somebody else wrote, isolated so that it cannot reorder its surroundings. */
export const foreign = (text) => h("bdi", text);

export function card(title, ...content) {
  return h("section.card", { "data-key": title, "aria-label": title }, h("h2", title), content);
}

export function wideCard(...parts) {
  const element = card(...parts);
  element.classList.add("wide");
  return element;
}

/** The answer to the page's question. */
export function hero(tone, headline, ...content) {
  const answer = h("div.answer", glyph(tone), h("h1", { "aria-live": "polite" }, headline));
  return h(`section.card.wide.hero.${tone}`, { "data-key": "hero" }, answer, content);
}

export function tiles(items) {
  const tile = ([label, value, detail]) => h("div", h("dt", label), h("dd", value), detail && h("dd.note", detail));
  return h("dl.tiles", items.filter(Boolean).map(tile));
}

/** A heading that starts with ">" is a column of numbers. Narrow screens show each row as a block. */
export function table(headings, rows) {
  const cell = (tag, content, column) => {
    const label = headings[column].replace(">", "");
    return h(tag + (headings[column][0] === ">" ? ".number" : ""), { "data-label": label }, content ?? label);
  };
  const head = h("thead", h("tr", headings.map((_, column) => cell("th", null, column))));
  const body = h("tbody", rows.map((row) => h("tr", row.map((content, column) => cell("td", content ?? "", column)))));
  return h("div.table", h("table", head, body));
}

/** Whether the node is in a project that does not list it as a publisher, so that nobody would run its jobs. */
export const onlyVolunteers = ({ peer, project }) => Boolean(project) && ![project.owner, ...project.publishers].includes(peer);

export const isCaught = (record) => Boolean(record && (record.contradicted || record.fault));

export function verdict(record) {
  if (isCaught(record)) return badge("bad", record.fault ? "Caught breaking the protocol" : "Caught lying");
  return record?.agreed ? badge("good", "No wrong result") : h("span.note", "No record");
}
