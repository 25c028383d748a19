// Render the page. Texts from the node are only ever set as text.

export const part = (/** @type {string} */ id) => /** @type {HTMLElement} */ (document.getElementById(id));
export const checkbox = (/** @type {string} */ id) => /** @type {HTMLInputElement} */ (part(id));
const coresChoice = /** @type {HTMLSelectElement} */ (part("cores"));
/** The number of processor cores that the user gives. */
export const cores = () => Number(coresChoice.value);
coresChoice.onchange = () => write("cores-note", "");

export function useOneCore() {
  coresChoice.value = "1";
  write("cores-note", "The model could not be loaded on several cores, so the tab uses one.");
}

let items = 0;
let seconds = 0;
/** The node's account of the work under each key that this tab has had. It outlasts a reload. */
let accounts = [""];
const ACCOUNTS_KEY = `accounts ${location.pathname}`;
try {
  accounts = JSON.parse(sessionStorage.getItem(ACCOUNTS_KEY) ?? '[""]');
} catch {} // storage is blocked
const ACCOUNTS_SHOWN = 4;

/** Set a text unless it is there, since screen readers announce each change. */
function write(/** @type {string} */ id, /** @type {string} */ text) {
  const clean = text.replace(/[\p{Cc}\u202a-\u202e\u2066-\u2069]/gu, " ");
  if (part(id).textContent !== clean) part(id).textContent = clean;
  part(id).hidden = !text && id !== "detail";
}

/**
 * @param {string} state
 * @param {string} detail
 */
export function status(state, detail) {
  document.body.dataset.state = state;
  write("state", state);
  write("detail", detail);
}

/** @param {boolean} on */
export function running(on) {
  const hadFocus = document.activeElement === part(on ? "start" : "stop");
  part("start").hidden = part("notice").hidden = on;
  part("stop").hidden = !on;
  if (hadFocus) part(on ? "stop" : "start").focus();
  if (!on) part("job").hidden = true;
  part("totals").hidden = !on && !items;
}

export const problem = (/** @type {string} */ text) => write("problem", text);
export const gpuNote = (/** @type {string} */ text) => write("gpu-note", text);

/** Keep the last account. The node counts from 0 under a new key, as after its restart. */
export function newKey() {
  accounts.push("");
}

/**
 * Show the node's account of this tab's work, in place of the count of items.
 * @param {{did: string, progress: string, percent: number}} told
 */
export function figures({ did, progress, percent }) {
  accounts[accounts.length - 1] = did;
  try {
    sessionStorage.setItem(ACCOUNTS_KEY, JSON.stringify(accounts));
  } catch {}
  const known = accounts.filter(Boolean);
  did = known.slice(-ACCOUNTS_SHOWN).join(", then ") + (known.length > ACCOUNTS_SHOWN ? ", and more before that" : "");
  write("did", did);
  write("progress", progress);
  /** @type {HTMLProgressElement} */ (part("share")).value = percent;
  part("job").hidden = !progress;
  part("amounts").hidden = !did;
  part("count").hidden = !!did;
}

/**
 * Add a call's items to the contribution.
 * @param {number[]} us
 * @param {boolean} gpu
 * @param {number} threads
 */
export function contributed(us, gpu, threads) {
  items += us.length;
  seconds += us.reduce((sum, one) => sum + one) / 1e6;
  const [amount, unit] = seconds < 120 ? [seconds, "s"] : seconds < 7200 ? [seconds / 60, "min"] : [seconds / 3600, "h"];
  write("items", items.toLocaleString("en"));
  write("time", `${amount.toFixed(amount < 10 ? 1 : 0)} ${unit}`);
  write("device", gpu ? "GPU" : threads > 1 ? `${threads} cores` : "CPU");
}
