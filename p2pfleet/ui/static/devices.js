// The owner's paired devices: a QR code to pair one, and the list.

import { h } from "./dom.js";
import { duration, number, sentence } from "./format.js";
import { badge, foreign, note, notice, table, wideCard } from "./parts.js";
import { act, toast } from "./session.js";

// The newest code. The node tells it only once, so only this page has it.
let made = null;

export function devicesCard({ status: { devices } }) {
  const { paired, gpu, browser, problem, url, code_expires_ms: expires } = devices;
  const open = made && made.expires_ms === expires;
  const pair = async () => void (made = (await act("device_pair")) ?? null);
  const removal = ({ id, name }) => {
    const remove = async () => {
      if (confirm(`Remove ${name}? It needs a new code to compute again.`) && (await act("device_remove", { device: id }))) toast("Removed.");
    };
    return h("button.small.danger", { "data-key": id, "aria-label": `Remove ${name}`, onclick: remove }, "Remove");
  };
  const rows = paired.map((one) => [foreign(one.name), state(one), number(one.units), removal(one)]);
  if (gpu) rows.unshift(["This machine's GPU", state(gpu), number(gpu.units), ""]);
  if (browser) rows.unshift(["This machine's browser", state(browser), number(browser.units), ""]);
  return wideCard(
    "Your devices",
    note(
      browser && "Strangers' jobs run only in a browser's sandbox here. The node starts one without a window. ",
      devices.only ? "This node computes only in its devices. " : "A phone, a tablet or a car's screen can compute for this node in its browser. ",
      "They pause when the node does, and get no private job and none of a closed project.",
    ),
    problem && notice(sentence(problem)),
    rows.length > 0 && table(["Device", "State", ">Units", ">"], rows),
    paired.length > 0 && url && !open && note("A paired device returns at ", h("span.mono", url)),
    open ? codeBox() : h("div.buttons", { "data-key": "pair" }, h("button", { onclick: pair }, "Pair a device")),
  );
}

function state({ state, job, gpu, skips, problem, seen_ms: seen }) {
  if (problem) return [badge("warning", "Not used"), note(sentence(problem))];
  if (state === "away") return badge("idle", seen ? `Last seen ${duration((Date.now() - seen) / 1000)} ago` : "Starting");
  if (state === "paused") return badge("paused", "Paused");
  if (state === "computing") return [badge("busy", gpu ? "Computing on its GPU" : "Computing"), note(foreign(job))];
  return [badge("good", "Ready"), skips && note("Skips a job: ", foreign(skips))];
}

function codeBox() {
  const { qr, url, warning, expires_ms: expires } = made;
  const dark = qr.flatMap((row, y) => [...row.matchAll(/1+/g)].map(({ 0: run, index }) => `M${index} ${y}h${run.length}v1h-${run.length}z`));
  return h(
    "div.invitation.pairing",
    { "data-key": url },
    h("svg.qr", { viewBox: `-4 -4 ${qr.length + 8} ${qr.length + 8}`, role: "img", "aria-label": "QR code of the address" }, h("path", { d: dark.join("") })),
    h(
      "div",
      h("p", "Scan the code, or type this address into the device's browser. Then press Start there."),
      h("p.mono", url),
      note(`It works once, for another ${duration((expires - Date.now()) / 1000)}. Whoever has it can compute in your node's name.`),
      warning && notice(warning),
      h("div.buttons", h("button", { onclick: () => act("device_pair_cancel") }, "Cancel")),
    ),
  );
}
