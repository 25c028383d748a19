// The steps are complete without this. It fits them to the visitor's system and address.
{
  const system = /Windows/.test(navigator.userAgent) ? "Windows" : /Mac OS/.test(navigator.userAgent) ? "macOS" : "Linux";
  for (const one of document.querySelectorAll(".system")) {
    one.open = one.dataset.system === system;
    const [command, copy] = one.querySelectorAll("pre, button");
    const label = copy.textContent;
    copy.hidden = false;
    copy.onclick = async () => {
      getSelection().selectAllChildren(command);
      // Browsers offer the clipboard only over HTTPS.
      if (navigator.clipboard) await navigator.clipboard.writeText(command.textContent);
      else if (!document.execCommand("copy")) return;
      copy.textContent = "Copied";
      setTimeout(() => (copy.textContent = label), 10000);
    };
  }

  // Not every browser unfolds the target of a link.
  document.querySelector('a[href="#abilities"]')?.addEventListener("click", () => {
    document.getElementById("abilities").parentElement.open = true;
  });

  // The address by which the visitor came works for them; the described one may not. An address on
  // loopback is the owner's own view, and one with other characters could end the shell's quotes.
  // The program never comes from an address with plain HTTP.
  const [described, fingerprint] = document.getElementById("join").dataset.link.split("#");
  const reached = location.origin + location.pathname.replace(/\/[^/]*$/, "");
  if (/^https?:\/\/(?!localhost\b|127\.|\[::1\])[\w.~%+@=,:/[\]-]+$/.test(reached)) {
    const ends = document.querySelector(".hash") && location.protocol === "https:" ? ["#", "/p2pfleet.zip"] : ["#"];
    for (const command of document.querySelectorAll(".command")) {
      for (const end of ends) command.textContent = command.textContent.replaceAll(described + end, reached + end);
    }
  }

  // Keep a fingerprint in the address bar, so that the address is the whole link. One that the
  // visitor came with is never replaced by the page's: `join` must notice if they differ.
  let kept = `#${fingerprint}`;
  const keep = () => {
    if (location.hash.length > 1 && !document.getElementById(location.hash.slice(1))) kept = location.hash;
    else history.replaceState(null, "", kept);
  };
  addEventListener("load", keep);
  addEventListener("hashchange", keep);
}
