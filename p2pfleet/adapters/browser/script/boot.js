// Part of the page itself. Nothing else is requested until Start is pressed.
const part = (/** @type {string} */ id) => /** @type {HTMLElement} */ (document.getElementById(id));
const { build, download } = document.body.dataset;
const memory = Math.min(2, (navigator.deviceMemory ?? 2) / 2);

part("memory").textContent = String(memory);
part("battery-option").hidden = !navigator.getBattery;
part("no-battery").hidden = !!navigator.getBattery;
part("gpu-option").hidden = !navigator.gpu;
part("awake-option").hidden = !navigator.wakeLock;

part("start").onclick = async () => {
  try {
    (await import(`./script-${build}/main.js`)).start(memory * 2 ** 30);
  } catch (error) {
    part("state").textContent = "Cannot start";
    part("detail").textContent = `Reload the page. (${error})`;
  }
};

/** Whether Start was just pressed on the project page, for a download of at least this size. */
function agreed() {
  try {
    const bytes = sessionStorage.getItem(`p2pfleet start ${location.pathname}`);
    sessionStorage.removeItem(`p2pfleet start ${location.pathname}`);
    return bytes !== null && Number(bytes) >= Number(download);
  } catch {
    return false;
  }
}

const loopback = ["127.0.0.1", "[::1]", "localhost"].includes(location.hostname);
const asked = new URLSearchParams(loopback ? location.hash.slice(1) : "");
const unattended = asked.has("start");
const clear = (/** @type {string} */ id) => (/** @type {HTMLInputElement} */ (part(id)).checked = false);
if (asked.get("gpu") === "off") clear("gpu");
if (asked.has("own")) clear("battery"); // the node's policy judges its own machine's battery
if (agreed() || unattended) part("start").click();

export {};
