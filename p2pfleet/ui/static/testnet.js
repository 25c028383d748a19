// A testnet's controls: publish an example job, move a car, and make a node fail.

import { h } from "./dom.js";
import { isGone } from "./peers.js";
import { act, link, refresh } from "./session.js";

let publishing = false;

export function publishButton({ members }) {
  const onclick = async (event) => {
    if (publishing || event.detail > 1) return;
    publishing = true;
    refresh();
    await act("publish");
    publishing = false;
  };
  return members[0].kind === "publisher" && h("button.primary", { "data-key": "publish", disabled: publishing, onclick }, publishing ? "Publishing…" : "Publish a job");
}

export const nodeLink = (member) => h("a", { href: link({ page: member.kind === "publisher" ? "jobs" : "machine", node: member.key }) }, member.name);

export function controls({ members }) {
  const row = (member) => {
    const stopped = member.process === "stopped";
    const button = (action, label, disabled) =>
      h(`button.small.${action}`, { "aria-label": `${label} ${member.name}`, disabled, onclick: () => act(action, {}, member.key) }, label);
    return h(
      "li",
      { "data-key": member.key },
      h("span", nodeLink(member), member.set_to_lie && h("span.note", " set to lie")),
      h(
        "span.buttons",
        member.kind === "car" && (isGone(member) ? button("park", "Park") : button("drive", "Drive off", !member.car)),
        button("kill", "Kill", stopped),
        member.process === "frozen" ? button("thaw", "Thaw") : button("freeze", "Freeze", stopped),
        button("restart", "Restart"),
      ),
    );
  };
  return h("ul.controls", { "data-key": "controls", "aria-label": "Controls" }, members.filter((one) => one.process).map(row));
}
