// Poll the server for the current page's data, and draw it.

import { h, morph } from "./dom.js";
import { jobPage } from "./job.js";
import { jobsPage, storedJobs } from "./jobs.js";
import { machinePage } from "./machine.js";
import { networkPage, storedNetwork } from "./network.js";
import { command, foreign, hero, note, useNames } from "./parts.js";
import { link, request, route } from "./session.js";
import { settingsPage } from "./settings.js";
import { interruptedPage, operationPage, releaseNotice, startButton, upkeepCard } from "./upkeep.js";

const POLL_MS = 1000;
const PAGES = { machine: machinePage, jobs: jobsPage, job: jobPage, network: networkPage, settings: settingsPage };
/** What a page shows of a data folder in which no node runs. */
const STORED = { jobs: storedJobs, network: storedNetwork };
const TABS = { machine: "Machine", jobs: "Jobs", network: "Network", settings: "Settings" };
const main = document.getElementById("page");
let timer;
let latest = 0;
let revealed;
let upkeep;
let answeredAt;
let again;

async function update() {
  clearTimeout(timer);
  const { operation } = upkeep ?? {};
  if (document.hidden && (!operation || operation.result || operation.error)) return;
  const turn = ++latest;
  const asked = route();
  const known = Object.hasOwn(PAGES, asked.page ?? "");
  let data, problem;
  try {
    data = await request(`api/view?${new URLSearchParams({ ...asked, page: known ? asked.page : "jobs" })}`);
  } catch (error) {
    problem = error;
  }
  if (turn !== latest) return;
  timer = setTimeout(update, POLL_MS);
  if (problem) return morph(main, [problemPage(problem)]);
  if (upkeep && data.upkeep && upkeep.version !== data.upkeep.version) return location.reload(); // for the new release's scripts
  [upkeep, answeredAt, again] = [data.upkeep, Date.now(), data.again];
  if (upkeep?.operation) drawOperation();
  else if (asked.node && asked.node !== data.node) location.replace("#"); // its project was left
  else if (known) draw(asked.page, data);
  else location.replace(link({ page: firstPage(data) }));
}

function firstPage({ testnet, status, jobs = [], local_jobs: local = [] }) {
  const publishes = status ? status.slots === 0 : jobs.some((job) => job.own) || local.length > 0;
  return testnet ? "network" : publishes ? "jobs" : "machine";
}

const brand = () => h("span.brand", h("img", { src: "icon.svg", alt: "", width: 28, height: 28 }), "p2pfleet");

function drawOperation() {
  morph(document.getElementById("header"), [h("div", brand())]);
  morph(main, [operationPage(upkeep)]);
}

function draw(page, data) {
  const tab = page === "job" ? "jobs" : page;
  useNames(data.names);
  document.title = `${TABS[tab]} · p2pfleet`;
  morph(document.getElementById("header"), [header(tab, data)]);
  const onlyLocal = page === "jobs" && data.local_jobs?.length > 0 && !data.jobs.length;
  const shown = data.status || onlyLocal || (page === "network" && data.testnet) || (page === "job" && data.job);
  morph(main, [releaseNotice(data), shown ? PAGES[page](data) : [absentPage(data), STORED[page]?.(data), upkeep && upkeepCard(data)]]);
  reveal(route().setting);
}

/** Go to the setting that a link names, once. */
function reveal(setting) {
  const place = setting && main.querySelector(`[data-setting~="${CSS.escape(setting)}"]`);
  const fresh = place && setting !== revealed;
  revealed = place ? setting : undefined;
  if (!fresh) return;
  (place.closest("details") ?? place.querySelector("form details"))?.toggleAttribute("open", true);
  const control = place.querySelector("input, select, textarea, button");
  control.focus({ preventScroll: true });
  control.scrollIntoView({ block: "center" });
}

function header(current, { nodes, node, status, testnet }) {
  const tab = ([page, name]) => {
    // Another node may have been chosen since this was drawn.
    const onclick = (event) => void (event.currentTarget.href = link({ page }));
    return h("a", { href: link({ page }), onclick, "aria-current": page === current && "page" }, name);
  };
  const choose = (event) => location.assign(link({ page: current, node: event.target.value }));
  const option = ({ key, name }) => h("option", { value: key, selected: key === node }, name);
  return h(
    "div",
    brand(),
    h("nav", { "aria-label": "Pages" }, Object.entries(TABS).map(tab)),
    nodes.length === 1 && h("span.note.where", status && (status.project ? foreign(status.project.name) : `network ${status.network.name}`)),
    nodes.length > 1 && (testnet || !["machine", "settings"].includes(current)) && h("select", { "aria-label": testnet ? "Node" : "Project", "data-key": node, "data-live": true, onchange: choose }, nodes.map(option)),
  );
}

function absentPage({ absent, testnet, startable }) {
  if (startable) return hero("idle", absent.message, startButton());
  return hero(
    "idle",
    absent.message,
    absent.advice && note(absent.advice),
    absent.command && command(absent.command),
    absent.others?.map(([text, line]) => [note(text), command(line)]),
    testnet && h("p", h("a", { href: link({ page: "network" }) }, "Show the testnet")),
  );
}

function problemPage(error) {
  if (error.status) return hero("warning", error.message, h("p", h("a", { href: "#" }, "Go to the first page")));
  const { text, command: line } = again ?? { text: "This does not affect the node. Start it again with:", command: "p2pfleet ui" };
  const advice = upkeep?.launched ? note("This does not affect the node. To see it again, open p2pfleet from your applications.") : [note(text), command(line)];
  return interruptedPage(upkeep, Date.now() - answeredAt) ?? hero("warning", "The dashboard has stopped.", advice);
}

// The token is stored by now, and should not stay in the address bar.
history.replaceState(null, "", location.pathname + location.hash);
window.addEventListener("hashchange", (event) => {
  const page = (url) => new URLSearchParams(new URL(url).hash.slice(1)).get("page");
  if (page(event.oldURL) !== page(event.newURL)) window.scrollTo(0, 0);
  update();
});
window.addEventListener("refresh", update);
document.addEventListener("visibilitychange", update);
update();
