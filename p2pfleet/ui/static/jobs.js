// The list of jobs, and how one job's progress is described.

import { h } from "./dom.js";
import { count, duration, number, rate, sentence } from "./format.js";
import { badge, command, foreign, hero, note, notice, onlyVolunteers, peerName, table, wideCard } from "./parts.js";
import { link } from "./session.js";
import { stakes } from "./stakes.js";

const OTHERS_SHOWN = 50;

/** The tone and a few words for the state of a job. */
export function jobState(job) {
  if (job.state === "active") {
    if (job.paused) return ["paused", "Paused"];
    if (job.collecting && (!job.steerable || job.uncollected?.expired)) return ["busy", "Collecting the results"];
    if (job.reason && !job.running) return ["paused", "Waiting"];
    if (job.done >= job.expected) return ["busy", "Checking the results"];
    return ["busy", job.left_s == null ? "Running" : `About ${duration(job.left_s)} left${job.certified ? ", plus checks" : ""}`];
  }
  if (job.state !== "completed") return ["idle", sentence(job.state).slice(0, -1)];
  return job.failed ? ["warning", `Done, ${count(job.failed, "unit")} failed`] : ["good", "Done"];
}

export function progressBar(job) {
  const part = (state) => h(`span.${state}`, { style: { width: `${(100 * job[state]) / job.expected}%` } });
  const range = { role: "progressbar", "aria-label": "Units done", "aria-valuemax": job.expected, "aria-valuenow": job.done };
  return h("div.progress", range, ["settled", "certified", "failed"].map(part));
}

export function progressText(job) {
  const final = job.certified && `${number(job.settled)} final, ${number(job.certified)} not yet final`;
  return [`${number(job.done)} of ${job.expected > job.units ? "about " : ""}${count(job.expected, "unit")}`, final, !job.paused && job.rate && rate(job.rate), job.volunteers && count(job.volunteers, "volunteer")]
    .filter(Boolean)
    .join(" · ");
}

export const jobSummary = (job) => jobLine(job, job.own && stakes(job));

/** A job's name, state and progress. */
export function jobLine(job, ...more) {
  return h(
    "article.job",
    { "data-key": job.id },
    h("div.spread", h("h3", h("a", { href: link({ page: "job", job: job.id }) }, foreign(job.name))), badge(...jobState(job))),
    progressBar(job),
    h("div.spread.note", h("span", progressText(job)), h("span.mono", job.id.slice(0, 12))),
    job.reason && (job.state === "active" || job.uncollected) && notice(foreign(sentence(job.reason))),
    more,
  );
}

export function jobsPage({ jobs, status, folder_option: folder }) {
  const own = jobs.filter((job) => job.own);
  const others = jobs.filter((job) => !job.own);
  const active = own.filter((job) => job.state === "active" && !job.paused).length;
  const paused = own.filter((job) => job.paused).length;
  const yours = (jobs, state) => `${count(jobs, "job")} of yours ${jobs > 1 ? "are" : "is"} ${state}.`;
  const row = (job) => [[foreign(job.name), job.purpose && note(foreign(job.purpose))], job.subject, peerName(job.publisher), [job.state, job.reason && note(foreign(job.reason))], number(job.units)];
  const open = others.filter((job) => job.state === "active").length;
  let answer = hero("idle", "You have not published a job from this node.", note("Publish one, and it appears here:"), command(`p2pfleet submit MODEL.onnx INPUTS${folder}`));
  if (active) answer = hero("busy", yours(active, "active"));
  else if (paused) answer = hero("paused", yours(paused, "paused"));
  else if (own.length) answer = hero("good", "All your jobs have ended.");
  else if (onlyVolunteers(status)) answer = hero(open ? "busy" : "idle", `This node knows of ${open ? count(open, "active job") : "no active job"}.`, note("The project does not list this node as a publisher."));
  return [
    answer,
    own.length > 0 && wideCard("Your jobs", own.map(jobSummary)),
    others.length > 0 && wideCard(onlyVolunteers(status) && !own.length ? "Jobs" : "Other publishers' jobs", table(["Job", "Subject", "Publisher", "State", ">Units"], others.slice(0, OTHERS_SHOWN).map(row))),
  ];
}
