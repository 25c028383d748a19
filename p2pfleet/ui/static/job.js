// The researcher's page for one job: when is it done, and can I trust it?

import { unitLink } from "./certificate.js";
import { barChart } from "./charts.js";
import { h } from "./dom.js";
import { count, duration, number, rounded, sentence } from "./format.js";
import { jobState, progressBar, progressText } from "./jobs.js";
import { badge, card, command, foreign, hero, isCaught, note, notice, peerName, table, tiles, verdict, wideCard } from "./parts.js";
import { act, link, toast } from "./session.js";
import { resultsCommand, stakes } from "./stakes.js";
import { scheduleCard, steeringButtons } from "./steering.js";
import { unitMapCard } from "./unit-map.js";

const DOWNLOADS = [["csv", "CSV"], ["parquet", "Parquet"], ["npz", "NumPy (.npz)"], ["zip", "Folder with certificates (.zip)"]];
const BARS = 30;
const ROWS_SHOWN = 50;

export function jobPage(data) {
  const { job, account } = data;
  if (!job) return [hero("warning", data.problem, h("p", h("a", { href: link({ page: "jobs" }) }, "Show all jobs")))];
  const age = data.account_age_s > 30 && note(`As of ${duration(data.account_age_s)} ago: a large job is summarised less often.`);
  return [
    stateCard(data),
    data.live && job.steerable && job.state === "active" && scheduleCard(job),
    job.basis && trustCard(job),
    throughputCard(data),
    job.own && unitMapCard(job, data.map),
    job.failures.length > 0 && failuresCard(job),
    volunteersCard(account, data.reputation ?? [], job.silent ?? [], age),
    disputesCard(job, account),
  ];
}

function stateCard({ job, account, live, folder_option: folder }) {
  const [tone, words] = jobState(job);
  const active = job.state === "active";
  const lastedMs = active ? Date.now() - job.published_ms : account?.course.closed_ms - job.published_ms;
  return hero(
    tone,
    [foreign(job.name), `: ${words[0].toLowerCase()}${words.slice(1)}.`],
    job.purpose && note(foreign(job.purpose)),
    progressBar(job),
    h("div.spread.note", h("span", progressText(job), lastedMs > 0 && ` · ${duration(lastedMs / 1000)}${active ? " so far" : ""}`), h("span.mono", job.id.slice(0, 12))),
    job.reason && notice(foreign(sentence(job.reason))),
    job.silent?.length > 0 && notice(`${count(job.silent.length, "volunteer")} with units of this job ${job.silent.length > 1 ? "have" : "has"} gone silent; see Volunteers below.`),
    job.own && [stakes(job, folder), live ? controls(job, active) : commands(job, folder)],
  );
}

/** Without a node, a command does what the buttons would. */
function commands(job, folder) {
  const line = (text, words) => [note(text), command(`p2pfleet job ${words} ${job.id.slice(0, 12)}${folder}`)];
  const active = job.state === "active";
  const mayGoOn = active && !job.local && !job.paused;
  return [
    note(`No node is running for this job, so this is what was stored.${mayGoOn ? " Volunteers may be further by now." : ""} To write its results:`),
    resultsCommand(job, `${active && job.local ? " --so-far" : ""}${folder}`),
    job.steerable && !job.local && (job.paused || job.state === "expired") && line("To go on:", "resume"),
    job.steerable && mayGoOn && line("To pause it:", "pause"),
    active && line("To cancel it:", "cancel"),
  ];
}

function controls(job, active) {
  const download = async (kind) => {
    toast("Preparing the download…", { stays: true });
    const answer = await act("download", { job: job.id, kind });
    if (!answer) return;
    h("a", { href: answer.url, download: true }).click();
    toast(active ? "Downloading the results that are final so far." : "Downloading.");
  };
  const results = (event) => {
    event.preventDefault();
    download(event.target.elements.kind.value);
  };
  const none = !job.settled && active;
  return h(
    "div.buttons",
    { "data-key": "controls" },
    h(
      "form.joined",
      { onsubmit: results },
      h("button.primary", { disabled: none }, "Download results"),
      h("select", { name: "kind", "aria-label": "Format of the results" }, DOWNLOADS.map(([value, name]) => h("option", { value }, name))),
    ),
    h("button", { disabled: none, onclick: () => download("html") }, "Download report"),
    steeringButtons(job),
  );
}

function trustCard(job) {
  const { wrong_share_max: share, confidence, wrong, rows, sentence: basis } = job.basis;
  const { settled, executed, own = 0 } = rows ?? job.basis;
  const bound =
    share == null
      ? ["Error bound", h("span.unknown", job.state === "active" ? "Not yet" : "None"), "too few audits"]
      : ["Error bound", share ? `< ${rounded(share * 100)} %` : "0 %", `of ${count(settled, rows ? "final row" : "final result")}${share ? `, with ${confidence * 100} % confidence` : ", all checked"}`];
  return card(
    "Can I trust it?",
    tiles([
      bound,
      ...(own ? [["Computed here", number(own), "without votes"]] : []),
      ["Audits", number(executed - own), `${number(wrong)} wrong and replaced`],
      job.quorum ? ["Quorum", job.quorum, job.weighted ? "votes, or one by a trusted volunteer" : job.or_own ? "votes, or one by the publisher's own machines" : own ? "votes for each other unit" : "votes for each unit"] : ["Confidence", `${+(job.confidence * 100).toFixed(7)} %`, "for each unit"],
    ]),
    h("p", sentence(basis)),
  );
}

/** The node's record of the job, continued by what the dashboard has seen since. */
function throughputCard({ job, account, samples }) {
  const stored = account?.course.progress.map(([ms, certified, over]) => [ms, Math.max(certified, over)]) ?? [];
  const begin = account ? [[account.course.published_ms, 0]] : [];
  const known = [...begin, ...stored];
  const points = [...known, ...samples.filter(([ms]) => ms > (known.at(-1)?.[0] ?? 0))];
  if (!job.done || points.length < 2) return card("Throughput", note("No unit is done yet."));
  const [fromMs, toMs] = [points[0][0], Math.max(points.at(-1)[0], points[0][0] + 1000)];
  const bars = Math.max(1, Math.min(BARS, Math.floor((toMs - fromMs) / 2000), Math.ceil(job.done / 3)));
  const stepMs = (toMs - fromMs) / bars;
  const doneAt = (ms) => {
    const next = points.findIndex(([at]) => at > ms);
    if (next <= 0) return points.at(next)[1];
    const [[t0, v0], [t1, v1]] = points.slice(next - 1, next + 1);
    return v0 + ((v1 - v0) * (ms - t0)) / (t1 - t0);
  };
  const perSecond = Array.from({ length: bars }, (_, bar) => Math.max(0, doneAt(fromMs + (bar + 1) * stepMs) - doneAt(fromMs + bar * stepMs)) / (stepMs / 1000));
  const [factor, unit] = Math.max(...perSecond) >= 1 ? [1, "second"] : [60, "minute"];
  const values = perSecond.map((value) => value * factor);
  const description = `Units per ${unit} over time, at most ${rounded(Math.max(...values))}`;
  return card("Throughput", note(`Units per ${unit}`), barChart(description, values, fromMs, toMs, rounded));
}

function failuresCard(job) {
  const rows = job.failures.slice(0, ROWS_SHOWN).map((one) => [foreign(one.name || `unit ${number(one.unit)}`), foreign(one.reason)]);
  return wideCard("Failed units", table(["Input", "Reason"], rows), job.failed > rows.length && note(`And ${number(job.failed - rows.length)} more.`));
}

function volunteersCard(account, reputation, silent, age) {
  if (!account) return wideCard("Volunteers", note("Loading…"));
  const records = new Map(reputation.map((one) => [one.peer, one]));
  const shares = new Map(account.shares.map((one) => [one.peer, one]));
  const silence = new Map(silent.map((one) => [one.peer, one]));
  const peers = [...new Set([...silence.keys(), ...shares.keys(), ...Object.keys(account.executed)])];
  const silentNote = (one) => one && [" ", badge("warning", "Silent"), note(`Holds ${count(one.units, "unit")}; no result for ${duration(one.seconds)}.`)];
  peers.sort((a, b) => isCaught(records.get(b)) - isCaught(records.get(a)));
  const row = (peer) => [
    [peerName(peer), silentNote(silence.get(peer))],
    verdict(records.get(peer)),
    number(account.executed[peer] ?? 0),
    number(shares.get(peer)?.votes ?? 0),
    number(shares.get(peer)?.against ?? 0),
    records.get(peer)?.score.toFixed(2) ?? "–",
  ];
  return wideCard(
    "Volunteers",
    peers.length
      ? table(["Volunteer", "Record", ">Computed", ">Accepted", ">Overruled", ">Reputation"], peers.slice(0, ROWS_SHOWN).map(row))
      : note("No volunteer has returned a result yet."),
    peers.length > ROWS_SHOWN && note(`And ${number(peers.length - ROWS_SHOWN)} more.`),
    age,
  );
}

function disputesCard(job, account) {
  if (!account) return null;
  const units = (one) => (one.units > 1 ? `${number(one.unit)}–${number(one.unit + one.units - 1)}` : number(one.unit));
  const row = (one) => [job.own ? unitLink(job.id, one.unit, units(one)) : units(one), one.by_word ? "Executed here" : count(one.votes, "vote"), one.against.map((peer) => [peerName(peer), " "])];
  const shown = account.disputes.slice(0, ROWS_SHOWN);
  const more = account.disputed - shown.reduce((sum, one) => sum + (one.units ?? 1), 0);
  return wideCard(
    "Disputes",
    account.disputed ? table(["Unit", "Decided by", "Overruled"], shown.map(row)) : note("No answer was overruled."),
    more > 0 && note(`And ${number(more)} more.`),
  );
}
