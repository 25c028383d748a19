// Pause, resume, change, cancel and retry an own job, as far as the job allows it.

import { h } from "./dom.js";
import { note, wideCard } from "./parts.js";
import { act, link, toast } from "./session.js";
import { atStake } from "./stakes.js";

const PRIORITIES = ["low", "normal", "high"];
const DAYS_MAX = 30;

function cancelQuestion(job) {
  const away = job.uncollected?.obstacle || job.uncollected?.out_of_reach;
  const rest = away
    ? `Checked results are kept. The others cannot be collected now, because ${away}, so ${atStake(job)}. They can still be collected later.`
    : "Its finished results are collected, checked and kept.";
  return `Cancel this job? The work stops at once. ${rest}`;
}

/** Post an action that may have to publish a job first. Resolves to whether it succeeded. */
async function change(name, params, done) {
  toast("One moment…", { stays: true });
  const succeeded = (await act(name, params)) !== undefined;
  if (succeeded) toast(done);
  return succeeded;
}

export function steeringButtons(job) {
  const active = job.state === "active";
  const button = (selector, name, onclick) => h(selector, { "data-key": name, onclick }, name);
  const cancel = () => confirm(cancelQuestion(job)) && act("cancel", { job: job.id, wait: false });
  const retry = async () => {
    if (job.uncollected?.at_stake && !confirm(`Retry now? Results that were not collected are deleted and computed again: ${atStake(job)}.`)) return;
    toast("Publishing the missing units…", { stays: true });
    const answer = await act("retry", { job: job.id, changes: {} });
    if (!answer) return;
    toast("The missing units are published as a new job.");
    location.assign(link({ page: "job", job: answer.job }));
  };
  const resumable = job.steerable && (job.paused || job.state === "expired");
  const isCancelled = job.collecting && !job.steerable;
  return [
    resumable && button("button", "Resume", () => change("job_resume", { job: job.id }, "Resumed.")),
    active && job.steerable && !job.paused && button("button", "Pause", () => change("job_pause", { job: job.id }, "Paused.")),
    active && !isCancelled && button("button.danger", "Cancel job", cancel),
    !active && !resumable && job.settled + job.certified < job.units && button("button", "Retry missing units", retry),
  ];
}

export function scheduleCard(job) {
  const submit = async (event) => {
    event.preventDefault();
    const { priority, days } = event.target.elements;
    const terms = { ...(priority.value !== job.priority && { priority: priority.value }), ...(days.value && { expires_h: days.value * 24 }) };
    if (!Object.keys(terms).length) return toast("Choose another priority, or give a number of days.");
    if (await change("job_set", { job: job.id, ...terms }, "Saved.")) days.value = "";
  };
  const away = job.uncollected?.out_of_reach;
  return wideCard(
    "Priority and expiry",
    h(
      "form.entry",
      { "data-key": job.id, onsubmit: submit },
      h("label", "Priority", h("select", { name: "priority", "data-key": job.priority }, PRIORITIES.map((name) => h("option", { value: name, selected: name === job.priority }, name)))),
      h("label", job.paused ? "Days until expiry, once resumed" : "Days until expiry, from now", h("input.short", { name: "days", type: "number", min: 0.01, max: DAYS_MAX, step: "any" })),
      h("button", "Change"),
    ),
    note(job.paused ? "The task stays paused." : "The finished rows are collected and kept, and the missing ones are published again.", " If you give days, results that are not collected by then are deleted.", !job.paused && away && ` Published rows keep their priority and expiry for now, because ${away}.`),
  );
}
