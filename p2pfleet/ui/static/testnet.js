// A testnet's controls: publish an example job, move a car, and make a node fail.

import { h } from "./dom.js";
import { isGone } from "./peers.js";
import { act, isUnderWay, link } from "./session.js";

export function publishButton({ members }) {
  const publishing = isUnderWay("publish");
  const onclick = (event) => event.detail > 1 || act("publish");
  return members[0].kind === "publisher" && h("button.primary", { "data-key": "publish", disabled: publishing, onclick }, publishing ? "Publishing…" : "Publish a job");
}

export const nodeLink = (member) => h("a", { href: link({ page: member.kind === "publisher" ? "jobs" : "machine", node: member.key }) }, member.name);

export function controls({ members }) {
  const row = (member) => {
    const stopped = member.process === "stopped";
    const button = (action, label, unfit) => {
      const busy = isUnderWay(action, {}, member.key);
      const onclick = (event) => event.detail > 1 || act(action, {}, member.key);
      return h(`button.small.${action}`, { "aria-label": `${label} ${member.name}`, disabled: unfit || busy, onclick }, busy ? `${label}…` : label);
    };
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
