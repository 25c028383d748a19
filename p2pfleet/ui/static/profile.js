// What the machine is: a computer or a car. A change shows its terms first, and needs a yes to them.

import { h } from "./dom.js";
import { note, notice, wideCard } from "./parts.js";
import { act, link, refresh, toast } from "./session.js";

const KINDS = {
  volunteer: { is: "A desktop, laptop or server.", other: "vehicle", change: "Set it up as a car…", confirm: "Agree, and apply the car's rules", as: "a car" },
  vehicle: { is: "A computer in or beside a car.", other: "volunteer", change: "It is no longer in a car…", confirm: "Agree, and remove the car's rules", as: "a desktop, laptop or server" },
};

let offer = null; // the result of a dry run, while the owner reads it
let busy = false;

const rows = (terms) => h("dl.terms", Object.entries(terms).map(([term, text]) => [h("dt", term), h("dd", text)]));
const button = (kind, text, onclick) => h(`button.${kind}`, { "data-key": text, disabled: busy, onclick }, text);

async function send(params) {
  busy = true;
  refresh();
  const result = await act("profile", params);
  busy = false;
  offer = params.agree ? null : result;
  refresh();
  if (!params.agree || !result) return;
  toast(result.restarted ? "Saved. The node restarts." : "Saved. It applies once you restart the node.", { stays: !result.restarted });
  if (result.profile === "vehicle") location.hash = link({ page: "machine" });
}

function cancel() {
  offer = null;
  refresh();
}

export function profileCard({ settings: { profile }, testnet }) {
  const kind = KINDS[profile];
  if (!kind || testnet) return null;
  if (offer?.previous !== profile) return wideCard("Kind of machine", h("div.spread", h("span", kind.is), button("", kind.change, () => send({ profile: kind.other }))));
  const agree = () => send({ profile: offer.profile, agree: true, drop_car_rules: Boolean(offer.warning) });
  return wideCard(
    "Kind of machine",
    offer.warning && notice(offer.warning),
    h("p", `As ${kind.as}, this machine has these terms:`),
    rows(offer.terms),
    h("details", h("summary", "The whole agreement"), rows(offer.agreement)),
    note("Your identity, projects and own settings stay", offer.dropped.length ? [", except these, which do not fit: ", h("span.mono", offer.dropped.join(", "))] : "", "."),
    h("div.buttons", button(offer.warning ? "danger" : "primary", kind.confirm, agree), button("", "Cancel", cancel)),
  );
}
