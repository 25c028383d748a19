// The projects that this machine helps: what each is for, and its share of the machine.

import { h } from "./dom.js";
import { count, duration, sum } from "./format.js";
import { foreign, note, wideCard } from "./parts.js";
import { act, link, toast } from "./session.js";

// A paragraph of this length fits the lines that style.css gives to ".lead".
const LEAD_CHARS = 100;
const OUTWARD = { target: "_blank", rel: "noreferrer" };

export function projectsCard({ projects }) {
  if (projects.length > 1) return wideCard("Projects", projects.map((one) => h("article.job", { "data-key": one.network }, about(one, "h3"), useRow(one, projects))));
  return projects[0]?.project && h("section.card", { "data-key": "project", "aria-label": "Project" }, about(projects[0], "h2"));
}

function about({ name, project, about: blocks }, heading) {
  const page = project?.page && h("a", { href: project.page, ...OUTWARD }, "Project page");
  const lead = blocks.find(([tag]) => tag === "p") ?? blocks[0];
  const whole = blocks.length === 1 && project.purpose.length <= LEAD_CHARS && !project.purpose.trim().includes("\n");
  const quoted = (selector, some) => h(selector, { dir: "auto", "aria-label": "The project's own words" }, some.map(element));
  return [
    h(heading, foreign(name)),
    lead && h("div.about", quoted("blockquote.prose.lead", [lead]), !whole && h("details", h("summary", "Read all"), quoted("blockquote.prose", blocks))),
    (project?.contact || page) && note(project.contact && [foreign(project.contact), page && " · "], page),
  ];
}

/** An element of the tree from prose.py. A link shows where it leads, so that it cannot pass for a control. */
function element(node) {
  if (typeof node === "string") return node;
  const [tag, attributes, ...children] = node;
  if (tag !== "a") return h(tag, attributes, children.map(element));
  let url;
  try {
    url = new URL(attributes.href);
  } catch {
    return children.map(element);
  }
  const anchor = h("a", { href: url.href, ...OUTWARD }, children.map(element));
  const where = url.host || url.pathname;
  return [anchor, ![where, attributes.href].includes(anchor.textContent) && h("bdi.note", ` (${where})`)];
}

const percent = (one, all, key) => `${Math.round((100 * one[key]) / sum(all, key))} %`;

function useRow(one, all) {
  const used = one.used_s ? `${duration(one.used_s)} of work since the node started, ${percent(one, all, "used_s")} of the total` : "No work since the node started";
  return h(
    "div.spread",
    { "data-key": "use" },
    h("span.note", `Share ${percent(one, all, "share")} · ${used} · ${count(one.peers, "peer")}`),
    one.node && h("span", h("a", { href: link({ page: "jobs", node: one.node }) }, "Jobs"), " · ", h("a", { href: link({ page: "network", node: one.node }) }, "Network")),
  );
}

export function sharesCard({ projects }) {
  const row = (one) => {
    const onchange = async ({ target: input }) => {
      if (!input.reportValidity()) return;
      if (await act("share", { network: one.network, share: input.valueAsNumber })) toast("Saved and in force.");
      else input.value = input.defaultValue;
    };
    const input = h("input", { type: "number", value: one.share, min: 1, max: 1000, required: true, "data-live": true, "aria-label": `Share of ${one.name}`, onchange });
    return h("div", { "data-key": one.network }, h("label", foreign(one.name), input), note(percent(one, projects, "share")));
  };
  const help = "When several projects have work, they divide the cores by their shares: 3 gets three times as much as 1. The limits apply to all of them together.";
  return projects.length > 1 && wideCard("Shares", note(help), h("div.fields", projects.map(row)));
}
