// Start the node, leave a project, upgrade and uninstall. While one of these is open, it is the whole page.

import { h } from "./dom.js";
import { dataSize, sentence } from "./format.js";
import { command, foreign, hero, note, notice, wideCard } from "./parts.js";
import { act } from "./session.js";

// What the headline says while an operation runs, and when it has failed.
const HEADLINES = {
  start: ["Starting the node…", "The node did not start."],
  leave: ["Leaving the project…", "Leaving the project failed."],
  check: ["Looking for a newer version…", "No upgrade is possible now."],
  upgrade: ["Upgrading…", "The upgrade failed."],
  plan: ["Looking at what is installed…", "p2pfleet cannot be uninstalled from here."],
  uninstall: ["Uninstalling…", "Uninstalling failed."],
};

const button = (kind, text, request) => h(`button.${kind}`, { "data-key": text, onclick: () => act("upkeep", request) }, text);
const buttons = (...all) => h("div.buttons", all);
const close = (text = "Close") => button("", text, { action: "close" });
const path = (text) => h("span.mono", foreign(text));
const named = ({ version, build }) => foreign(build ? `${version} (build ${build})` : version);
const facts = (rows) => h("dl.terms", rows.map(([term, value]) => [h("dt", term), h("dd", value)]));

export const startButton = () => buttons(button("primary", "Start the node", { action: "start" }));
export const upgradeButton = (kind = "") => button(kind, "Upgrade…", { action: "upgrade" });

export const releaseNotice = ({ newer_release: version }) => version && h("section.card.wide.spread", { "data-key": "release" }, h("span", "p2pfleet ", foreign(version), " is available."), upgradeButton());

export function upkeepCard({ upkeep, nodes, testnet }) {
  if (!upkeep) return !testnet && wideCard("Installation", note("A dashboard with --listen, --public-url or a fixed token cannot leave, upgrade or uninstall. Use 'p2pfleet leave', 'p2pfleet upgrade' or 'p2pfleet uninstall' on the machine."));
  const project = ({ name, network }) => {
    const question = `Leave “${name}”?\n\nIts models and data are deleted from this machine. Your identity and credit are kept, in case you join again.`;
    const onclick = () => confirm(question) && act("upkeep", { action: "leave", network });
    return h("div.spread", { "data-key": network }, h("span", "Member of ", foreign(name)), h("button", { onclick, "aria-label": `Leave ${name}` }, "Leave…"));
  };
  return wideCard(
    "Installation",
    h("div.spread", h("span", `p2pfleet ${upkeep.version}`), buttons(upgradeButton(), button("danger", "Uninstall…", { action: "uninstall" }))),
    nodes.filter(({ network }) => network).map(project),
  );
}

export function operationPage({ operation: { name, lines, result, error }, version }) {
  const [running, failed] = HEADLINES[name];
  if (error) return hero("warning", failed, h("p", foreign(error)), buttons(close()));
  if (!result) return hero("busy", running, name === "upgrade" && note("This can take some minutes, and goes on if you close the page."), lines.length > 0 && command(lines.join("\n")));
  if (name === "check") return offerPage(result);
  if (name === "plan") return planPage(result);
  if (name === "upgrade") return hero("good", "p2pfleet is upgraded.", h("p", `This machine now has ${version}.`), buttons(close()));
  if (name === "leave") return hero("good", "This machine has left the project.", result.lines.slice(1).map((line) => h("p", foreign(sentence(line)))), buttons(close()));
  return hero("good", "p2pfleet is uninstalled.", facts(result.data.map((one) => [one.deleted ? "Deleted" : "Remains", path(one.folder)])), note("You can close this page."));
}

function offerPage({ source, installed, offered, digest, change }) {
  const shown = facts([["Source", path(source)], ["It offers", named(offered)], ["Installed", named(installed)]]);
  if (change === "same" || change === "older") return hero("idle", "The source has no newer version.", shown, note("If a project requires one, try again later or ask its owner."), buttons(close()));
  return hero(
    "idle",
    change === "newer" ? "Install this version?" : "Install another build of the same version?",
    shown,
    notice("The program runs outside the sandbox, with access to your files. Install it only if you trust this source."),
    note("Your identity, projects and settings are kept. If the new version does not start, the present one is restored."),
    buttons(button("primary", "Install", { action: "upgrade", digest }), close("Cancel")),
  );
}

function planPage({ program, data }) {
  const folder = (one) => ["Data", [path(one.folder), ` (${dataSize(one.bytes / 1e6)})`, one.protected.length > 0 && note("Kept in any case, because it has ", foreign(one.protected.join(" and ")), ".")]];
  const deletable = data.some((one) => !one.protected.length);
  return hero(
    "warning",
    "Uninstall p2pfleet?",
    h("p", "This stops the node, and removes the service, the launcher and the program."),
    facts([["Program", path(program)], ...data.map(folder)]),
    deletable && note("The data includes this machine's identity. If you delete it, its credit and reputation are lost for good."),
    buttons(
      button("", "Uninstall and keep the data", { action: "uninstall", delete_data: false }),
      deletable && button("danger", "Uninstall and delete the data", { action: "uninstall", delete_data: true }),
      close("Cancel"),
    ),
  );
}

/** The page while the server does not answer, if the last operation explains that. */
export function interruptedPage(upkeep, silentMs) {
  const { name, result, error } = upkeep?.operation ?? {};
  if (error) return null;
  if (name === "upgrade" && !result && silentMs < 120_000) return operationPage(upkeep);
  if (name !== "uninstall") return null;
  return result ? operationPage(upkeep) : hero("idle", "The dashboard has ended.", note("That is the last step of uninstalling. If p2pfleet is still among your applications, open it and try again."));
}
