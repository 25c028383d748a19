// What is at stake in an own job: its files, the results that only other nodes hold, and its expiry.

import { h } from "./dom.js";
import { clock, count, duration, number, sentence } from "./format.js";
import { command, foreign, notice } from "./parts.js";

const NO_NODE = "no node is running here";
const nounOf = (job) => job.summary.noun;

export function atStake(job) {
  const { at_stake: most } = job.uncollected;
  return `up to ${count(most, nounOf(job))} ${most === 1 ? "is" : "are"} at stake`;
}

function uncollected(job) {
  const { rows, out_of_reach: away, halted, obstacle } = job.uncollected;
  const noun = nounOf(job);
  if (obstacle) return !job.reason.includes(obstacle) && sentence(`${atStake(job)}, because ${obstacle}`);
  if (away) return `Unknown, because ${away}.`;
  if (halted) return collecting(job);
  if (rows) return `About ${count(rows, `finished ${noun}`)}, only at hosts or volunteers.`;
  const unchecked = job.summary.done - job.summary.final;
  return unchecked ? `None. This machine has yet to check ${count(unchecked, `fetched ${noun}`)}.` : `No finished ${noun}, as far as other nodes have said.`;
}

function collecting(job) {
  const [safe, most, noun] = [job.summary.final, job.uncollected.at_stake, nounOf(job)];
  if (!most) return "Asking the other nodes what they hold.";
  const range = { role: "progressbar", "aria-label": "Results collected", "aria-valuemax": safe + most, "aria-valuenow": safe };
  return [`Collecting: ${count(safe, noun)} checked, about ${number(most)} to go.`, h("div.progress.thin", range, h("span.settled", { style: { width: `${(100 * safe) / Math.max(1, safe + most)}%` } }))];
}

function expiry({ expires_ms: atMs, kept_ms: keptMs, paused, expires_h: hours }) {
  if (!atMs) return paused && `None while it is paused${hours ? `; ${duration(hours * 3600)} after it is resumed` : ""}.`;
  const span = duration(Math.abs(atMs - Date.now()) / 1000);
  return `${clock(atMs, Infinity)}, ${atMs < Date.now() ? `${span} ago` : `in ${span}`}${keptMs ? `. Finished results are kept until ${clock(keptMs, Infinity)}.` : ""}`;
}

function terms(job, held) {
  const rows = [["Input", job.input && foreign(job.input)], ["Output", job.output && foreign(job.output)], ["Uncollected", held], ["Expiry", expiry(job)]];
  const given = rows.filter(([, value]) => value);
  return given.length > 0 && h("dl.terms.stakes", given.map(([name, value]) => [h("dt", name), h("dd", value)]));
}

const isHeld = (job) => Date.now() < (job.kept_ms ?? job.expires_ms);
const expiresSoon = (job) => job.notice_ms <= Date.now() && isHeld(job);

function expiryNotice(job, remedy) {
  const leftS = (job.expires_ms - Date.now()) / 1000;
  if (leftS < 0) return notice(`It has expired. Its finished results are kept unless their room is needed. ${remedy}`);
  const then = job.kept_ms ? "which ends its work. Its finished results are kept" : "and results that are not collected by then are deleted";
  return notice(`It expires in ${duration(leftS)}, ${then}. ${remedy}`);
}

/** The facts and the notice for an own job. `folder` is the option that names its data folder. */
export function stakes(job, folder) {
  const later = job.steerable && !job.paused && !job.kept_ms ? " For more time, change its expiry on its page." : "";
  const isStored = job.uncollected?.out_of_reach === NO_NODE;
  const remedy = isStored ? "To collect them, start the node, or run:" : `This node collects them while it runs and reaches their holders.${later}`;
  return [terms(job, job.uncollected && uncollected(job)), expiresSoon(job) && [expiryNotice(job, remedy), isStored && resultsCommand(job, folder)]];
}

export const resultsCommand = ({ id }, folder) => command(`p2pfleet job results ${id.slice(0, 12)} --output results-${id.slice(0, 12)}${folder}`);
