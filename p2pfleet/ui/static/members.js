// The owner's view of a closed network: its members and invitations.

import { h } from "./dom.js";
import { count, duration, shortPeer } from "./format.js";
import { badge, foreign, note, notice, peerName, table, wideCard } from "./parts.js";
import { act, refresh, toast } from "./session.js";

const LIVES = [["1 hour", 1], ["1 day", 24], ["1 week", 168], ["30 days", 720]];
const ROWS_SHOWN = 500;

// The newest invitation. The owner's folder does not keep its secret, so only this page has it.
let made = null;

export function membersCard({ roster, status, node, members }) {
  const network = status.network.id;
  const connected = new Set(members.find((one) => one.key === node).peers.map((one) => one.peer));
  const removal = (word, who, name, question) => {
    const remove = async () => {
      if (!confirm(question) || !(await act("remove", { network, who }, node))) return;
      if (made?.key === who) made = null;
      toast("Done. Each member applies it when the new list reaches it.");
    };
    return h("button.small.danger", { "data-key": who, "aria-label": `${word} ${name}`, onclick: remove }, word);
  };
  const member = ({ peer, name, worker }) => {
    const called = `${name} ${shortPeer(peer)}`.trim();
    const state = connected.has(peer) ? badge("good", "Connected") : badge("idle", "Not connected");
    return [[peerName(peer), worker && note("your own machine: its vote alone decides a row")], state, removal("Remove", peer, called, `Remove ${called} from the network?`)];
  };
  const invitation = ({ key, name, uses, used, expires_ms: expires }) => [
    [name ? foreign(name) : "No name", note(`for ${count(uses, "machine")}${used >= uses ? ", used up" : used ? `, used by ${used}` : ""}`)],
    `in ${duration((expires - Date.now()) / 1000)}`,
    removal("Withdraw", key, name || shortPeer(key), "Withdraw this invitation? Machines that have joined with it are removed too."),
  ];
  const invite = async (event) => {
    event.preventDefault();
    const { guest, uses, hours, whose } = event.target.elements;
    const answer = await act("invite", { network, name: guest.value.trim(), uses: uses.valueAsNumber, hours: +hours.value, workers: whose.value === "own" }, node);
    if (answer) [made, guest.value] = [{ ...answer, network }, ""];
  };
  return wideCard(
    "Members",
    note("You own this closed network. Only machines that you invite can join it."),
    roster.problem && notice(roster.problem),
    h(
      "form.entry",
      { "data-key": "invite", onsubmit: invite },
      h("label", "Name of the new member", h("input", { name: "guest", maxlength: 40, placeholder: "Ana's laptop" })),
      h("label", "Machines", h("input.short", { name: "uses", type: "number", value: 1, min: 1, max: 256, required: true })),
      h("label", "Valid for", h("select", { name: "hours" }, LIVES.map(([name, value]) => h("option", { value, selected: value === 24 }, name)))),
      h("label", "They belong to", h("select", { name: "whose" }, h("option", { value: "" }, "others: two votes a row"), h("option", { value: "own" }, "me: one vote a row"))),
      h("button.primary", "Invite"),
    ),
    made?.network === network && madeBox(),
    roster.members.length ? table(["Member", "State", ">"], roster.members.slice(0, ROWS_SHOWN).map(member)) : note("This node knows of no other member yet."),
    roster.members.length > ROWS_SHOWN && note(`And ${roster.members.length - ROWS_SHOWN} more; 'p2pfleet network members list' shows all.`),
    roster.invitations.length > 0 && table(["Invitation", "Expires", ">"], roster.invitations.slice(-ROWS_SHOWN).map(invitation)),
  );
}

function madeBox() {
  const copy = (event) => {
    event.target.closest(".invitation").querySelector("textarea").select();
    // The clipboard API is missing on a page without encryption.
    toast(document.execCommand("copy") ? "Copied." : "The command is selected; copy it now.");
  };
  const close = () => {
    made = null;
    refresh();
  };
  return h(
    "div.invitation",
    { "data-key": made.key },
    h("p", "Run this command on the new machine. Send it like a password: whoever has it can join. It is shown only now."),
    h("textarea.mono", { readonly: true, rows: 4, "aria-label": "Command for the new member" }, `p2pfleet join ${made.invitation}`),
    made.warning && notice(made.warning),
    h("div.buttons", h("button", { onclick: copy }, "Copy"), h("button", { onclick: close }, "Hide")),
  );
}
