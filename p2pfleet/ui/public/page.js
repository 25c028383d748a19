// The page is complete without this. It adds a copy button, passes on Start, and updates the figures.
const copy = document.getElementById("copy");
if (copy) {
  copy.hidden = false;
  copy.onclick = async () => {
    const command = document.getElementById("command");
    getSelection().selectAllChildren(command);
    // Browsers offer the clipboard only over HTTPS.
    if (navigator.clipboard) await navigator.clipboard.writeText(command.textContent);
    else if (!document.execCommand("copy")) return;
    copy.textContent = "Copied";
  };
}

// The tab's page begins at once if it finds this note of what the reader has agreed to.
document.addEventListener("click", ({ target }) => {
  if (target.id === "start") sessionStorage.setItem(`p2pfleet start ${target.pathname}`, target.dataset.download);
});

const EVERY_MS = 5000;
async function update(waited) {
  let wait = EVERY_MS;
  try {
    if (!document.hidden) {
      const response = await fetch(location.pathname, { cache: "no-cache", signal: AbortSignal.timeout(15000) });
      if (!response.ok) throw new Error(response.statusText);
      const fresh = new DOMParser().parseFromString(await response.text(), "text/html");
      for (const part of document.querySelectorAll("[data-live]")) {
        const next = fresh.getElementById(part.id);
        if (!part.isEqualNode(next)) part.replaceChildren(...next.childNodes);
      }
    }
  } catch {
    wait = Math.min(4 * waited, 120000);
  }
  setTimeout(update, wait, wait);
}
if (document.querySelector("[data-live]")) setTimeout(update, EVERY_MS, EVERY_MS);
