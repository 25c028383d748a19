// The page is complete without this. It updates the figures.

// A tab pauses on battery only where the browser tells it.
document.documentElement.classList.toggle("knows-battery", !!navigator.getBattery);

// p2pfleet cannot be installed on a phone or a tablet.
document.documentElement.classList.toggle("phone", /Android|iPhone|iPad/.test(navigator.userAgent));

const EVERY_MS = 5000;
async function update(waited) {
  let wait = EVERY_MS;
  const showGone = (gone) => (document.getElementById("gone").hidden = !document.documentElement.classList.toggle("gone", gone));
  try {
    if (!document.hidden) {
      const response = await fetch(location.pathname, { cache: "no-cache", signal: AbortSignal.timeout(15000) });
      if (!response.ok) throw new Error(response.statusText);
      const fresh = new DOMParser().parseFromString(await response.text(), "text/html");
      for (const part of document.querySelectorAll("[data-live]")) {
        const next = fresh.getElementById(part.id);
        if (!part.isEqualNode(next)) part.replaceChildren(...next.childNodes);
      }
      showGone(false);
    }
  } catch {
    showGone(true);
    wait = Math.min(4 * waited, 120000);
  }
  setTimeout(update, wait, wait);
}
if (document.querySelector("[data-live]")) setTimeout(update, EVERY_MS, EVERY_MS);
