// Show the work that this machine can do, and the two choices that widen it: the GPU and trust.

import { h } from "./dom.js";
import { count, number, rounded, sentence } from "./format.js";
import { place } from "./limits.js";
import { badge, foreign, glyph, note, notice, wideCard } from "./parts.js";
import { act, link, toast } from "./session.js";

const TONES = { yes: "good", partly: "idle", no: "warning" };
const REMEDIES = { gpu: ["Use the GPU", "gpu"], trust: ["Trust the project", "trust"], memory: ["Give more memory", "total_memory_mb"] };

/** Left out for a machine that does all work in its sandbox. */
export function abilitiesCard({ projects }) {
  const known = projects.filter((one) => one.abilities);
  if (known.every(({ abilities }) => !abilities.trust && abilities.work.every((one) => one.can === "yes"))) return null;
  const section = ({ name, network, abilities: { work } }) => {
    const remedies = [...new Set(work.flatMap((one) => one.remedies))].map((key) => REMEDIES[key]);
    return h(
      "div",
      { "data-key": network },
      known.length > 1 && h("h3", foreign(name)),
      h("ul.findings", work.map((one) => h("li", glyph(TONES[one.can]), " ", one.text))),
      remedies.length > 0 && note(remedies.map(([text, setting], index) => [index > 0 && " · ", h("a", { href: link({ page: "settings", setting }) }, text)])),
    );
  };
  return wideCard("What this machine can do", known.map(section));
}

function share({ units, all_units: all, share }) {
  return units ? `It has done ${rounded(100 * share)} % of the work since the start: ${number(units)} of ${count(all, "unit")}.` : "It has done no work since the start.";
}

function nativeGpus({ problem, devices, work }) {
  const device = ({ name, description, job, state }) => h("li", badge(job ? "busy" : "idle", sentence(state).slice(0, -1)), " ", foreign(`${name} (${description})`));
  return [
    h("p", badge("warning", "No sandbox"), " Trusted publishers' language models also run on the GPU natively, through PyTorch. This is experimental."),
    problem ? h("p", badge("warning", "Not used"), " ", foreign(problem)) : [h("ul.findings", devices.map(device)), h("p", share(work), " ", work.reason && foreign(sentence(work.reason)))],
  ];
}

export function gpuCard({ status }) {
  if (!status.abilities) return null;
  const { on, risk } = status.abilities.gpu;
  const { probe, problem, gpu_work: work } = status.devices.gpu ?? status.devices.browser ?? {};
  const native = status.devices.native_gpus;
  const change = async () => {
    const saved = (on || confirm(`Use the GPU? ${risk}`)) && (await act("configure", { gpu: !on }));
    if (saved) toast(["Saved.", ...saved.warnings].join(" "), { stays: saved.warnings.length > 0 });
  };
  const state = () => {
    if (!on) return badge("idle", "Off");
    if (problem) return [badge("warning", "Not used"), " ", problem];
    if (!probe) return badge("idle", "On, not tested yet");
    return [probe.passed ? badge("good", "Passed the test") : badge("warning", "Did not pass the test"), " ", foreign([probe.adapter, probe.verdict].filter(Boolean).join(": "))];
  };
  const card = wideCard(
    "GPU",
    note("A GPU that passes a test can compute too, and generate text. ", risk, " A change restarts the node."),
    (!native || work) && h("p", state()),
    on && work && h("p", share(work), " ", work.reason && foreign(sentence(work.reason))),
    native ? nativeGpus(native) : note("An NVIDIA card can also run trusted publishers' language models natively. 'p2pfleet work gpu on' offers that."),
    h("div.buttons", { "data-key": String(on) }, h("button", { onclick: change }, on ? "Turn the GPU off" : "Turn the GPU on")),
  );
  return place(card, status, "gpu", "gpu_native");
}

export function trustCard({ projects, status }) {
  const offered = projects.filter((one) => one.abilities?.trust);
  if (!offered.length) return null;
  const section = ({ name, node, abilities: { trust } }) => {
    const { trusted, configured, untrusted, risk, sandboxed } = trust;
    const [how, label] = sandboxed ? ["in a sandbox of grade C", "Weak sandbox"] : ["without a sandbox", "No sandbox"];
    // The keys that were shown are sent, so a description that changes meanwhile adds none.
    const give = async () => {
      if (confirm(`Run the models of these publishers ${how}?\n\n${risk}\n\n${untrusted.join("\n")}`) && (await act("trust", { peers: untrusted }, node))) toast("Trusted.");
    };
    const end = async () => (await act("untrust", {}, node)) && toast("The trust has ended.");
    const rows = (keys, tone, text) => keys.map((key) => h("li", badge(tone, text), " ", h("span.mono", key)));
    const all = [...rows(trusted, "warning", label), ...rows(configured, "warning", `${label}, by node.toml`), ...rows(untrusted, "idle", "Not trusted")];
    return h(
      "article.job",
      { "data-key": JSON.stringify([node, trusted, untrusted]) },
      h("h3", foreign(name)),
      all.length ? h("ul.findings", all) : note("This network lists no publishers. Name one with 'p2pfleet work trust PEER'."),
      h("div.buttons", untrusted.length > 0 && h("button.danger", { onclick: give }, "Trust these publishers"), trusted.length > 0 && h("button", { onclick: end }, "End the trust")),
    );
  };
  const help = "With trust, this machine computes at native speed, and also generates text. A publisher that a project adds later is not trusted.";
  return place(wideCard("Trust", note(help), notice(offered[0].abilities.trust.risk), offered.map(section)), status, "trust");
}
