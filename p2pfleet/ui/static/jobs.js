// The list of jobs, and how one job's progress is described.

import { h } from "./dom.js";
import { clock, count, duration, number, rate, sentence } from "./format.js";
import { badge, command, foreign, hero, note, notice, onlyVolunteers, peerName, table, wideCard } from "./parts.js";
import { link } from "./session.js";
import { stakes } from "./stakes.js";

const OTHERS_SHOWN = 50;

/** The tone and a few words for the state of a job. */
export function jobState({ summary, failed }) {
  const { state, activity, done, final, left_s: leftS } = summary;
  if (state === "paused") return ["paused", "Paused"];
  if (state === "collecting") return ["busy", "Collecting the results"];
  if (activity === "waiting") return ["paused", "Waiting"];
  if (activity === "checking") return ["busy", "Checking the results"];
  if (state === "active") return ["busy", leftS == null ? "Running" : `About ${duration(leftS)} left${done > final ? ", plus checks" : ""}`];
  if (state !== "completed") return ["idle", sentence(state).slice(0, -1)];
  return failed ? ["warning", `Done, ${count(failed, "unit")} failed`] : ["good", "Done"];
}

export function progressBar({ summary: { noun, total, done, final } }) {
  const part = (kind, amount) => h(`span.${kind}`, { style: { width: `${(100 * amount) / Math.max(1, total)}%` } });
  const range = { role: "progressbar", "aria-label": sentence(`${noun}s done`).slice(0, -1), "aria-valuemax": total, "aria-valuenow": done ?? 0 };
  return h("div.progress", range, part("settled", final), part("certified", (done ?? final) - final));
}

export function progressText({ summary }) {
  const { state, noun, total, exact, more, done, final, rate: perSecond, volunteers } = summary;
  return [
    `${number(done ?? 0)} of ${exact ? "" : "about "}${count(total, noun)}${more ? " so far" : ""}`,
    state === "active" && done > final && `${number(final)} final`,
    perSecond && rate(perSecond, noun),
    volunteers && count(volunteers, "volunteer"),
  ]
    .filter(Boolean)
    .join(" · ");
}

const jobsCard = (title, jobs, folder) => jobs.length > 0 && wideCard(title, jobs.map((job) => jobLine(job, stakes(job, folder))));

/** The cards of the own jobs, and of those that ran with --local. */
export function storedJobs({ jobs = [], local_jobs: local = [], folder_option: folder }) {
  return [jobsCard("Your jobs", jobs.filter((job) => job.own), folder), jobsCard("Local jobs", local, "")];
}

/** A job's name, state and progress. */
export function jobLine(job, ...more) {
  return h(
    "article.job",
    { "data-key": job.id },
    h("div.spread", h("h3", h("a", { href: link({ page: "job", job: job.id }) }, foreign(job.name))), badge(...jobState(job))),
    progressBar(job),
    h("div.spread.note", h("span", progressText(job)), h("span", job.published_ms && clock(job.published_ms, Infinity), h("span.mono", ` ${job.id.slice(0, 12)}`))),
    job.reason && (job.state === "active" || job.uncollected) && notice(foreign(sentence(job.reason))),
    more,
  );
}

export function jobsPage(data) {
  const { jobs, local_jobs: local = [], status, folder_option: folder } = data;
  const own = [...jobs.filter((job) => job.own), ...local];
  const others = jobs.filter((job) => !job.own);
  const active = own.filter((job) => job.state === "active" && !job.paused).length;
  const paused = own.filter((job) => job.paused).length;
  const yours = (jobs, state) => `${count(jobs, "job")} of yours ${jobs > 1 ? "are" : "is"} ${state}.`;
  const row = (job) => [[foreign(job.name), job.purpose && note(foreign(job.purpose))], job.subject, peerName(job.publisher), [job.summary.state, job.reason && note(foreign(job.reason))], number(job.units)];
  const open = others.filter((job) => job.state === "active").length;
  let answer = hero("idle", "You have not published a job from this node.", note("Publish one, and it appears here:"), command(`p2pfleet submit MODEL.onnx INPUTS${folder}`));
  if (active) answer = hero("busy", yours(active, "active"));
  else if (paused) answer = hero("paused", yours(paused, "paused"));
  else if (own.length) answer = hero("good", "All your jobs have ended.");
  else if (onlyVolunteers(status)) answer = hero(open ? "busy" : "idle", `This node knows of ${open ? count(open, "active job") : "no active job"}.`, note("The project does not list this node as a publisher."));
  return [
    answer,
    storedJobs(data),
    others.length > 0 && wideCard(onlyVolunteers(status) && !own.length ? "Jobs" : "Other publishers' jobs", table(["Job", "Subject", "Publisher", "State", ">Units"], others.slice(0, OTHERS_SHOWN).map(row))),
  ];
}
