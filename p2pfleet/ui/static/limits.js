// The limits that a desktop's owner sets most often. Each is saved and applied when it is changed.

import { h } from "./dom.js";
import { count, dataSize, memorySize } from "./format.js";
import { note, wideCard } from "./parts.js";
import { holds } from "./sensors.js";
import { act, toast } from "./session.js";

const MEMORY_MB = [256, 512, 1024, 1536, 2048, 3072, 4096, 6144, 8192, 12288, 16384, 24576, 32768, 49152, 65536, 98304, 131072, 262144, 524288];
const CELSIUS = [60, 65, 70, 75, 80, 85, 90, 95];
const DAILY_MB = [50, 100, 250, 500, 1000, 2000, 5000, 10_000, 20_000, 50_000, 100_000];

// A change that the node has not answered yet. Without it, a poll would put the old value back.
const pending = new Map();

export function limitsCard({ node, status, settings }) {
  const { machine, sensors } = settings;
  const values = { ...settings.values, ...Object.fromEntries(pending) };
  const set = async (name, value) => {
    pending.set(name, value);
    const saved = await act("configure", { [name]: value }, node);
    if (pending.get(name) === value) pending.delete(name);
    if (saved) toast("Saved and in force.");
  };
  // The value false is no limit. A value from node.toml is offered even if it is no step.
  const choice = (label, help, name, steps, show) => {
    const numbers = [...new Set([...steps, values[name]])].filter((value) => value !== false).sort((a, b) => a - b);
    const option = (value) => h("option", { value: String(value), selected: value === values[name] }, value === false ? "No limit" : show(value));
    const onchange = (event) => set(name, JSON.parse(event.target.value));
    const select = h("select", { "data-live": true, "aria-label": label, onchange }, [...numbers, ...steps.filter((value) => value === false)].map(option));
    return h("label", { "data-key": name }, label, select, h("span.note", help));
  };
  const cores = Array.from({ length: machine.cores }, (_, index) => index + 1);
  const memory = MEMORY_MB.filter((mb) => mb <= machine.memory_mb);
  const senses = sensors.includes("cpu_celsius") || status.readings.cpu_celsius || holds(status, "max_cpu_celsius");
  const away = h("input", { type: "checkbox", "data-live": true, checked: !values.run_if_user_active, onchange: (event) => set("run_if_user_active", !event.target.checked) });
  return wideCard(
    "Limits",
    note("How much of this machine the work may use. A change applies at once."),
    h(
      "div.fields",
      choice("Cores", "Fewer cores keep the machine quieter and cooler.", "slots", cores, (value) => `${value} of ${count(machine.cores, "core")}`),
      choice("Memory", "Work that needs more is left to others.", "total_memory_mb", memory, (mb) => `${memorySize(mb)} of ${memorySize(machine.memory_mb)}`),
      senses && choice("Heat", "Work slows down near this processor temperature, and pauses at it.", "max_cpu_celsius", [...CELSIUS, false], (value) => `Up to ${value} °C`),
      choice("Data a day", "Downloads and uploads together. At the limit, work waits until midnight.", "daily_mb", [...DAILY_MB, false], dataSize),
    ),
    !senses && values.max_cpu_celsius !== false && note(`The node can read no temperature sensor here, so the heat limit of ${values.max_cpu_celsius} °C has no effect.`),
    h("div", h("label.check.strong", away, "Only when I am away"), note("Work waits until nobody has used this machine for a while, and pauses when you return.")),
    nameForm(node, values.display_name, set),
  );
}

function nameForm(node, name, set) {
  const save = (event) => {
    event.preventDefault();
    set("display_name", event.target.elements.chosen.value.trim());
  };
  return h(
    "form.named",
    { "data-key": JSON.stringify([node, name]), onsubmit: save },
    h("div.entry", h("label", "Your name", h("input", { name: "chosen", value: name, maxlength: 40, placeholder: "Anonymous", autocomplete: "nickname" })), h("button", "Save name")),
    note("Anyone can see it, on the project's public page and on other members' machines. Leave it empty to stay unnamed."),
  );
}
