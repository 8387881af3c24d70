// Adds auto-refresh, the search shortcut and click-to-confirm. The console also works without this file.
"use strict";

const REFRESH_INTERVAL_MS = 2000; // from the end of one refresh to the start of the next
const main = document.getElementById("main");
const away = document.getElementById("away");
// Refresh stops once the user edits a form, and on a rejected form, which still holds what they entered.
let editing = Boolean(main.querySelector("[role=alert] ~ form"));
let pointerMovedAt = 0;

function morph(old, next) {
  if (old.isEqualNode(next)) return;
  if (old.nodeName !== next.nodeName) return void old.replaceWith(next);
  if (old.nodeType !== Node.ELEMENT_NODE) return void (old.data = next.data);
  for (const { name, value } of [...next.attributes]) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  // Keep expanded <details> elements open.
  for (const { name } of [...old.attributes]) if (!next.hasAttribute(name) && name !== "open") old.removeAttribute(name);
  const [oldNodes, nextNodes] = [[...old.childNodes], [...next.childNodes]];
  nextNodes.forEach((node, n) => (n < oldNodes.length ? morph(oldNodes[n], node) : old.append(node)));
  oldNodes.slice(nextNodes.length).forEach((node) => node.remove());
}

// Do not change the page while the user is about to click or has selected text.
const userIsBusy = () =>
  editing ||
  main.querySelector(".selectable :checked") ||
  !getSelection().isCollapsed ||
  document.querySelector("[data-armed]") ||
  (performance.now() - pointerMovedAt < 4000 && main.querySelector("a:hover, button:hover, summary:hover"));

async function refresh() {
  // An archived run or a finished step does not change, and each refresh would download it again.
  if (main.querySelector("[data-archived], [data-final]")) return;
  const started = performance.now();
  if (!document.hidden && !userIsBusy()) {
    try {
      const response = await fetch(location.href, { headers: { accept: "text/html" }, signal: AbortSignal.timeout(15000) });
      const page = new DOMParser().parseFromString(await response.text(), "text/html");
      if (response.redirected) return location.reload();
      const fault = page.getElementById("fault");
      away.textContent = fault ? fault.textContent : "";
      if (!fault && !userIsBusy()) for (const id of ["main", "nav"]) morph(document.getElementById(id), page.getElementById(id));
    } catch {
      away.textContent = "Cannot reach the console. This page may be out of date. Retrying…";
    }
    away.hidden = !away.textContent;
  }
  setTimeout(refresh, Math.max(REFRESH_INTERVAL_MS, 4 * (performance.now() - started)));
}

document.addEventListener("pointermove", () => (pointerMovedAt = performance.now()), { passive: true });
document.addEventListener("input", (event) => {
  editing ||= Boolean(event.target.closest("main form:not(.selectable)"));
  if (event.target.matches("[data-all]"))
    for (const box of event.target.form.querySelectorAll("td [type=checkbox]")) box.checked = event.target.checked;
});
document.addEventListener("click", (event) => {
  const button = event.target.closest("button.danger");
  if (!button || button.form.elements.sure) return;
  if (button.dataset.armed) {
    // Without this field, the server shows a confirmation page.
    const sure = Object.assign(document.createElement("input"), { type: "hidden", name: "sure", value: "yes" });
    return void button.form.append(sure);
  }
  event.preventDefault();
  const label = button.textContent;
  button.dataset.armed = "1";
  button.textContent = `${label}: click again`;
  setTimeout(() => {
    button.textContent = label;
    delete button.dataset.armed;
  }, 4000);
});
document.addEventListener("keydown", (event) => {
  if (event.key !== "/" || event.target.matches("input, textarea, select")) return;
  event.preventDefault();
  document.querySelector(".find input").focus();
});

// On a phone, the menu is a single scrolling row. Bring the current page into view.
document.querySelector("nav [aria-current]")?.scrollIntoView({ block: "nearest", inline: "center" });

const done = document.getElementById("done");
if (done) {
  const url = new URL(location.href);
  url.searchParams.delete("done");
  history.replaceState(null, "", url);
  setTimeout(() => done.remove(), 8000);
}
setTimeout(refresh, REFRESH_INTERVAL_MS);
document.addEventListener("visibilitychange", () => document.hidden || (pointerMovedAt = 0));
