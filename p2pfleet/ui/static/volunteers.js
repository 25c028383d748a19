// A project's volunteers and visitors as its owner or a publisher sees them, and their bans.

import { h } from "./dom.js";
import { clock, number, shortPeer } from "./format.js";
import { badge, nameOf, note, peerName, table, wideCard } from "./parts.js";
import { act, toast } from "./session.js";

const ROWS_SHOWN = 100;

// A ban keeps the name of a volunteer that the node no longer lists.
const called = ({ peer, block, name }) => (block ? `the visitors from ${block}` : `${nameOf(peer) ?? name} ${shortPeer(peer)}`.trim());
const shown = ({ peer, block, name }) => (block ? ["Visitors from ", h("span.mono", block)] : peerName(peer, name));

export function volunteersCard({ volunteers: { volunteers, blocks, bans }, node, folder_option: folder }) {
  const ban = async (who, label, reason = "") => {
    if (!confirm(`Ban ${label}? Unsettled results from there are computed again.`)) return false;
    const made = await act("project_ban", { who, reason }, node);
    if (made) toast(`Banned ${called(made)}.`);
    return made;
  };
  const unban = async (who) => {
    const lifted = await act("project_unban", { who }, node);
    if (lifted) toast(`Unbanned ${called(lifted)}.`);
  };
  const button = (one, banned) => {
    const [who, word] = [one.peer ?? one.block, banned ? "Unban" : "Ban"];
    const onclick = () => (banned ? unban(who) : ban(who, called(one)));
    return h(`button.small${banned ? "" : ".danger"}`, { "data-key": `${word} ${who}`, "aria-label": `${word} ${called(one)}`, onclick }, word);
  };
  const row = (state) => (one) => [shown(one), state(one), number(one.agreed), number(one.contradicted), button(one, false)];
  const listed = (headings, all, cells, command) => [
    all.length > 0 && table(headings, all.slice(0, ROWS_SHOWN).map(cells)),
    all.length > ROWS_SHOWN && note(`And ${number(all.length - ROWS_SHOWN)} more; 'p2pfleet project ${command}${folder}' lists all.`),
  ];
  const submit = async (event) => {
    event.preventDefault();
    const form = event.target;
    const who = form.elements.who.value.trim();
    if (await ban(who, who, form.elements.reason.value.trim())) form.reset();
  };
  const allowed = (one) => !one.banned;
  const connection = (one) => (one.connected ? badge("good", "Connected") : badge("idle", "Not connected"));
  const banRow = (one) =>
    one.by_owner ? [shown(one), badge("bad", "Banned by the project's owner"), "", ""] : [shown(one), badge("bad", `Banned ${clock(one.since_ms, Infinity)}`), one.reason, button(one, true)];
  return wideCard(
    "Volunteers",
    volunteers.length + blocks.length === 0 && note("No volunteer or visitor is known yet."),
    listed(["Volunteer", "State", ">Agreed", ">Wrong", ">"], volunteers.filter(allowed), row(connection), "volunteers"),
    listed(["Address block", ">Tabs", ">Agreed", ">Wrong", ">"], blocks.filter(allowed), row((one) => number(one.tabs)), "volunteers"),
    listed(["Ban", "State", "Reason", ">"], bans, banRow, "bans"),
    h(
      "details",
      { "data-key": "ban" },
      h("summary", "Ban by name, peer id or address"),
      note(
        "A ban by the project's owner applies at the project's hosts and, by default, in the jobs of all its publishers. ",
        "A ban by another publisher applies only in that publisher's jobs. No ban stops somebody who comes back with a new key or from another network.",
      ),
      h(
        "form.entry",
        { onsubmit: submit },
        h("label", "Name, peer id or IP address", h("input", { name: "who", required: true, maxlength: 80 })),
        h("label", "Reason (only you see it)", h("input", { name: "reason", maxlength: 200 })),
        h("button.danger", "Ban"),
      ),
    ),
  );
}
