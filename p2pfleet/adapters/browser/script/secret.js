// Manage the tab's credential for the node: a pairing code, or a remembered secret.

const KEY = `p2pfleet secret ${location.pathname}`;
const fragment = () => new URLSearchParams(location.hash.slice(1));
// Each tab of a visitor has its own key, which ends with the tab. A pairing outlasts the browser.
const storage = () => (document.body.dataset.visitor ? sessionStorage : localStorage);

let remembered = "";
try {
  remembered = storage().getItem(KEY) ?? "";
} catch {
  // The browser stores nothing for this page.
}

export const secret = () => (fragment().get("code") || remembered).slice(0, 512);

/** Remove the code from the address; return whether a remembered secret can take its place. */
export function dropCode() {
  const rest = fragment();
  if (!rest.has("code")) return false;
  rest.delete("code");
  history.replaceState(null, "", `${location.pathname}${`${rest}` && "#"}${rest}`);
  return !!remembered;
}

/** @param {string} value */
export function remember(value) {
  remembered = value;
  dropCode();
  try {
    storage().setItem(KEY, value);
  } catch {
    // It lasts until the page is reloaded.
  }
}
