// The page's address, its requests to the server, and messages about their outcome.

import { h, morph } from "./dom.js";

/** The parameters after "#": page, node, job, and the range of the unit map. */
export const route = () => Object.fromEntries(new URLSearchParams(location.hash.slice(1)));

/** An address with these parameters, on the current node unless they name another. */
export function link(parameters) {
  const { node } = route();
  return `#${new URLSearchParams({ ...(node && { node }), ...parameters })}`;
}

export const refresh = () => window.dispatchEvent(new Event("refresh"));

// Only this origin can read its storage, whereas a cookie would go to every port of the host.
// The server puts the token into the page after a login. A proxy may have several dashboards on one origin.
const KEY = `p2pfleet-token ${location.pathname}`;
const given = document.body.dataset.token;
if (given) stored((storage) => storage.setItem(KEY, given));

/** Use the origin's storage, unless the browser blocks it. */
function stored(use) {
  try {
    return use(localStorage);
  } catch {
    return null;
  }
}

/** Fetch JSON. An error has the server's message and advice, and the HTTP status if there was one. */
export async function request(url, options = {}) {
  const token = stored((storage) => storage.getItem(KEY)) ?? given;
  const response = await fetch(url, { ...options, headers: { ...options.headers, "X-P2pfleet-Token": token } });
  if (response.ok) return response.json();
  const type = response.headers.get("content-type") ?? "";
  const json = type.includes("json");
  if (!json && response.status > 500) throw new Error("The proxy does not reach the dashboard.");
  if (type.includes("html")) throw Object.assign(new Error(`The proxy refused the request (${response.status}).`), { status: response.status });
  const { message, advice } = json ? (await response.json()).error : { message: await response.text() };
  throw Object.assign(new Error([message, advice].filter(Boolean).join(" ")), { status: response.status });
}

export function post(name, params = {}, node = route().node) {
  const body = JSON.stringify({ node, params });
  return request(`api/actions/${name}`, { method: "POST", headers: { "Content-Type": "application/json" }, body });
}

const SLOW_MS = 300;
const underWay = new Set();
const keyOf = (name, params, node) => JSON.stringify([name, params, node ?? route().node]);
export const isUnderWay = (...action) => underWay.has(keyOf(...action));

/** Post an action and refresh the page. After an error, or while it is under way already, it resolves to undefined. */
export async function act(name, params, node) {
  const key = keyOf(name, params, node);
  if (underWay.has(key)) return;
  underWay.add(key);
  document.body.setAttribute("aria-busy", "true");
  setTimeout(() => underWay.has(key) && refresh(), SLOW_MS);
  try {
    return await post(name, params, node);
  } catch (error) {
    toast(error.status ? error.message : "The dashboard is not reachable.", { stays: true });
  } finally {
    underWay.delete(key);
    if (!underWay.size) document.body.removeAttribute("aria-busy");
    refresh();
  }
}

let toastTimer;

export function toast(text, { stays = false } = {}) {
  const place = document.getElementById("toast");
  const close = () => morph(place, []);
  morph(place, [h("div", h("span", text), h("button", { onclick: close }, "Close"))]);
  clearTimeout(toastTimer);
  if (!stays) toastTimer = setTimeout(close, 5000);
}
