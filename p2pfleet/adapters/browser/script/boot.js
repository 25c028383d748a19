// Part of the page itself. Nothing else is requested until Start is pressed.
const part = (/** @type {string} */ id) => /** @type {HTMLElement} */ (document.getElementById(id));
const checkbox = (/** @type {string} */ id) => /** @type {HTMLInputElement} */ (part(id));
const CORES_MAX = 16;
const { build, download } = document.body.dataset;
const loopback = ["127.0.0.1", "[::1]", "localhost"].includes(location.hostname);
const asked = new URLSearchParams(loopback ? location.hash.slice(1) : "");
// The node keeps its own browser within the owner's limit.
const memory = asked.has("own") ? 4 : Math.min(2, (navigator.deviceMemory ?? 2) / 2);

part("memory").textContent = String(memory);
part("battery-option").hidden = !navigator.getBattery;
part("no-battery").hidden = !!navigator.getBattery;
part("gpu-option").hidden = !navigator.gpu;
part("awake-option").hidden = !navigator.wakeLock;
part("plain-http").hidden = isSecureContext;
// The engine supports WebGPU only in Chromium, which alone has userAgentData.
checkbox("gpu").checked &&= !!navigator.userAgentData;
// A phone stops computing when its screen locks.
checkbox("awake").checked ||= matchMedia("(pointer: coarse)").matches;

const cores = globalThis.crossOriginIsolated ? Math.min(CORES_MAX, navigator.hardwareConcurrency) : 1;
for (let count = 2; count <= cores; count++) part("cores").append(new Option(String(count)));
part("cores-option").hidden = part("more-cores").hidden = !(cores > 1);

part("start").onclick = async () => {
  try {
    (await import(`./script-${build}/main.js`)).start(memory * 2 ** 30);
  } catch (error) {
    part("state").textContent = "Cannot start";
    part("detail").textContent = `Reload the page. (${error})`;
  }
};

/**
 * Whether Start was just pressed on the project page, for a download of at least this size.
 * Anybody can link to this address, but only that page is the referrer. No storage is needed.
 */
function agreed() {
  const bytes = new URLSearchParams(location.search).get("agreed");
  if (!bytes) return false;
  history.replaceState(null, "", location.pathname + location.hash); // a reload asks again
  const page = new URL("..", location.href).href;
  return [page, `${page}index.html`].includes(document.referrer.split("?")[0]) && Number(bytes) >= Number(download);
}

const unattended = asked.has("start");
if (asked.get("gpu") === "off") checkbox("gpu").checked = false;
if (asked.has("own")) checkbox("battery").checked = false; // the node's policy judges its own machine's battery
if (agreed() || unattended) part("start").click();

export {};
