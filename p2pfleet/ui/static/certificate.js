// The Network page's card of one unit's certificate: its signers, their signatures, and its audit.

import { h } from "./dom.js";
import { count, number, sentence } from "./format.js";
import { badge, foreign, note, notice, peerName, table, wideCard } from "./parts.js";
import { link, route } from "./session.js";

const TITLE = "Certificate of a unit";
const STATES = { settled: "Final", certified: "Agreed, not yet final", open: "Open", contested: "Disputed", failed: "Failed" };
const ROLES = { for: "For", against: "Against", "not counted": "Not counted", audit: "Audit" };
const SIGNATURES = { valid: ["good", "Valid"], invalid: ["bad", "Invalid"], missing: ["warning", "Missing"] };

/** A link that shows a unit in this card. */
export function unitLink(job, unit, text = `Unit ${number(unit)}`) {
  const onclick = () => document.querySelector(`[data-key="${TITLE}"]`)?.scrollIntoView({ block: "center" });
  return h("a", { href: link({ page: "network", job, unit }), onclick }, text);
}

export function certificateCard({ certificate: { job, found, problem }, jobs }) {
  return wideCard(
    TITLE,
    chooser(job, jobs.filter((one) => one.own), found),
    problem ? notice(problem) : found ? details(found) : note("Loading…"),
  );
}

function chooser(job, jobs, found) {
  const go = (parameters) => location.assign(link({ page: "network", ...parameters }));
  const onsubmit = (event) => {
    event.preventDefault();
    const unit = event.target.elements.unit.valueAsNumber;
    go(Number.isNaN(unit) ? { job } : { job, unit });
  };
  const listed = jobs.some(({ id }) => id === job) ? jobs : [{ id: job, name: found?.name ?? "" }, ...jobs];
  const option = ({ id, name }) => h("option", { value: id, selected: id === job }, `${name} ${id.slice(0, 8)}`);
  const unit = route().followed ? "" : (route().unit ?? "");
  return h(
    "form.entry",
    { "data-key": `choice ${job} ${unit}`, onsubmit },
    h("label", "Job", h("select", { "data-live": true, onchange: (event) => go({ job: event.target.value }) }, listed.map(option))),
    h("label", "Unit", h("input.short", { name: "unit", type: "number", min: 0, max: (found?.units ?? 2 ** 32) - 1, value: unit, placeholder: found?.unit })),
    h("button", "Show"),
  );
}

function details(found) {
  const { signers, batch, digest, valid } = found;
  const weighs = signers.some((one) => one.checks !== null);
  const row = (one) => [
    one.peer ? peerName(one.peer) : "Unknown",
    one.role === "against" ? badge("warning", ROLES.against) : ROLES[one.role],
    [h("span.mono", { title: one.answer }, one.answer?.slice(0, 8)), one.endorsed && " endorsed"],
    badge(...SIGNATURES[one.signature]),
    ...(weighs ? [one.checks ?? ""] : []),
  ];
  const verdicts = new Map();
  for (const { meaning, peer } of signers) if (meaning) verdicts.set(meaning, [...(verdicts.get(meaning) ?? []), peer]);
  const fact = (label, ...content) => h("p", h("strong", `${label}: `), content);
  return [
    fact(`Unit ${number(found.unit)}`, `${STATES[found.state]}. `, found.reason && [foreign(sentence(found.reason)), " "], batch > 1 && `One answer and one certificate cover the ${count(batch, "unit")} of its batch.`),
    fact("Rule", sentence(`${found.rule}: ${found.rule_text}`)),
    digest && fact("Answer", "The output with the hash ", h("span.mono", digest.slice(0, 8)), ". ", valid ? badge("good", "Valid certificate") : badge("bad", `Invalid certificate: ${found.problem}`)),
    fact("Audit", sentence(found.audit_text)),
    signers.length > 0 && table(["Signer", "Vote", "Answer", "Signature", ...(weighs ? [">Checks"] : [])], signers.map(row)),
    [...verdicts].map(([meaning, peers]) => note(peers.map((peer, at) => [at ? ", " : "", peerName(peer)]), `: ${meaning}.`)),
    digest && signers.some((one) => one.role === "not counted") && note("A vote is not counted if, for example, it came too late or its signer was caught."),
  ];
}
