// Adds auto-refresh, selection counts, the search shortcut and click-to-confirm. The console also works without it.
"use strict";

const REFRESH_INTERVAL_MS = 2000; // from the end of one refresh to the start of the next
const STALE_AFTER_MS = 10000;
const DOUBLE_CLICK_MS = 500;
const ARMED_MS = 4000;
const main = document.getElementById("main");
const away = document.getElementById("away");
const all = (selector, within = main) => [...within.querySelectorAll(selector)];
let pointerMovedAt = -Infinity;
let updatedAt = performance.now();
let submitting = false;
// The dangerous button that has had its first click, and its timers.
let armed = null;

// Says why the page is not updating. Without a reason, it removes the notice.
function tell(reason, style) {
  away.hidden = !reason;
  away.className = style ?? "";
  const [text, time] = away.children;
  if (text.textContent !== reason) text.textContent = reason;
  time.textContent = main.dataset.at;
}

// Forms in use

function isChanged(field) {
  if (field.matches("[type=checkbox], [type=radio]")) return field.checked !== field.defaultChecked;
  if (!field.matches("select")) return field.value !== field.defaultValue || field.validity.badInput;
  const options = [...field.options];
  const initial = options.findLast((option) => option.defaultSelected) ?? options.find((option) => !option.disabled);
  return field.multiple ? options.some((one) => one.selected !== one.defaultSelected) : field.selectedOptions[0] !== initial;
}
const fieldsOf = (form) => all("input:not([type=hidden]), textarea, select", form);
const isEdited = (form) => fieldsOf(form).some(isChanged);

// Describes what a form acts on and how. An element with an ID names the item of the fields in it. Otherwise the
// hidden fields do.
function purposeOf(form) {
  const item = form.parentElement.closest("[id]").id;
  const named = item !== "main" && fieldsOf(form).length;
  const parts = named ? [] : all("[type=hidden]:not([name=word], [name=form_id]), button", form);
  const names = fieldsOf(form).map((field) => field.name);
  return JSON.stringify([item, form.getAttribute("action"), names, parts.map(({ name, value }) => [name, value])]);
}

// Maps the forms of `next` that are in use, and their ancestors, to the nodes that stay on the page for them.
// Returns null if an edited form has no place in `next`.
function anchorsIn(next) {
  const anchors = new Map();
  let candidates = all("form", next);
  for (const form of all("form").filter((form) => isEdited(form) || form.contains(document.activeElement))) {
    const index = candidates.findIndex((candidate) => purposeOf(candidate) === purposeOf(form));
    const path = [];
    let [old, node] = [form, candidates[index]];
    for (; node && node !== next && old !== main; [old, node] = [old.parentNode, node.parentNode]) path.push([node, old]);
    const used = [...anchors.values()];
    const fits = ([node, old]) => node.nodeName === old.nodeName && (anchors.has(node) ? anchors.get(node) === old : !used.includes(old));
    if (node === next && old === main && path.every(fits)) {
      for (const pair of path) anchors.set(...pair);
      candidates = candidates.slice(index + 1);
    } else if (isEdited(form)) return null;
    else document.activeElement.blur();
  }
  return anchors;
}

// Auto-refresh

function morph(old, next, anchors) {
  if (old.isEqualNode(next)) return;
  if (old.nodeName !== next.nodeName) return void old.replaceWith(next);
  if (old.nodeType !== Node.ELEMENT_NODE) return void (old.data = next.data);
  // An edited form stays whole, with its hidden fields. In a list, the focus must not pass to another row.
  if (old.nodeName === "FORM" && isEdited(old)) return;
  if (old === document.activeElement && old.getAttribute("value") !== next.getAttribute("value") && old.matches("button, [type=checkbox]")) old.blur();
  for (const { name, value } of [...next.attributes]) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  // Keep expanded <details> elements open.
  for (const { name } of [...old.attributes]) if (!next.hasAttribute(name) && name !== "open") old.removeAttribute(name);
  const staying = [...anchors.values()];
  const rest = [...old.childNodes];
  for (const node of [...next.childNodes]) {
    if (anchors.has(node)) for (const gone of rest.splice(0, rest.indexOf(anchors.get(node)))) gone.remove();
    if (anchors.has(node) || (rest.length && !staying.includes(rest[0]))) morph(rest.shift(), node, anchors);
    else old.insertBefore(node, rest[0] ?? null);
  }
  for (const gone of rest) gone.remove();
  // A field that was once typed in no longer follows its value attribute.
  if (old.nodeName === "FORM" && isEdited(old)) HTMLFormElement.prototype.reset.call(old);
}

// Do not change the page while the user is about to click, or has selected rows or text.
function isPaused() {
  const hasRows = main.querySelector(".selectable td :checked");
  const isAiming = performance.now() - pointerMovedAt < 4000 && main.querySelector(":is(a, button, summary, [type=checkbox]):hover");
  if (!(hasRows || isAiming || armed || submitting || document.hidden || !getSelection().isCollapsed)) return false;
  if (hasRows) tell("This page is paused while rows are selected.", "paused");
  else if (away.hidden && performance.now() - updatedAt > STALE_AFTER_MS) tell("This page is paused.", "paused");
  return true;
}

async function update() {
  const response = await fetch(location.href, { headers: { accept: "text/html" }, signal: AbortSignal.timeout(15000) });
  const page = new DOMParser().parseFromString(await response.text(), "text/html");
  if (isPaused()) return;
  if (response.redirected && !all("form").some(isEdited)) return location.reload();
  if (page.querySelector("[name=token][type=password]"))
    return tell("Your session has ended. Send the form to log in with your input kept. This page is not updating.", "warning");
  if (!page.getElementById("nav")) {
    const fault = page.getElementById("fault")?.textContent ?? `The console answered with status ${response.status}`;
    return tell(`${fault.replace(/\.$/, "")}. This page is not updating.`, "problem");
  }
  const anchors = anchorsIn(page.getElementById("main"));
  if (!anchors) return tell("The item that you are editing has changed or is gone. This page is not updating.", "warning");
  for (const id of ["main", "nav"]) morph(document.getElementById(id), page.getElementById(id), anchors);
  updatedAt = performance.now();
  showSelections();
  tell("");
}

// An archived run or a finished step does not change, and each refresh would download it again. The response to a form
// cannot be fetched again.
function keepUpdating(delay) {
  if (main.matches("[data-posted], :has([data-archived], [data-final])")) return tell("This page does not update.", "soft");
  setTimeout(async () => {
    const started = performance.now();
    if (!isPaused()) await update().catch(() => tell("Cannot reach the console. This page is not updating.", "problem"));
    keepUpdating(Math.max(REFRESH_INTERVAL_MS, 4 * (performance.now() - started)));
  }, delay);
}

// Selections and buttons

const rowsOf = (form) => all("td [type=checkbox]", form);

function label(button) {
  button.dataset.label ??= button.textContent;
  const count = button.matches(".selectable [name=act]") ? rowsOf(button.form).filter((row) => row.checked).length : null;
  button.textContent = button.dataset.label + (count ? ` (${count})` : "") + (armed?.button === button ? ": click again" : "");
  if (count !== null) button.disabled = !count;
}

function showSelections() {
  for (const form of all("form.selectable")) {
    const ticks = rowsOf(form).map((row) => row.checked);
    for (const box of all("[data-all]", form)) {
      box.checked = ticks.includes(true) && !ticks.includes(false);
      box.indeterminate = ticks.includes(true) && ticks.includes(false);
    }
    all("button[name=act]", form).forEach(label);
  }
}

function disarm() {
  if (!armed) return;
  const { button, timers } = armed;
  armed = null;
  timers.forEach(clearTimeout);
  button.removeAttribute("aria-disabled");
  label(button);
}

// The button ignores clicks at first, so that a double click does not confirm.
function arm(button) {
  disarm();
  button.setAttribute("aria-disabled", "true");
  const ready = setTimeout(() => button.removeAttribute("aria-disabled"), DOUBLE_CLICK_MS);
  armed = { button, timers: [ready, setTimeout(disarm, DOUBLE_CLICK_MS + ARMED_MS)] };
  label(button);
}

document.addEventListener("pointermove", () => (pointerMovedAt = performance.now()), { passive: true });
document.addEventListener("input", ({ target }) => {
  // A confirmation is for what was selected at the first click.
  disarm();
  if (target.matches("[data-all]")) for (const row of rowsOf(target.form)) row.checked = target.checked;
  showSelections();
});
document.addEventListener("click", (event) => {
  const button = event.target.closest("form[method=post] button");
  if (!button) return;
  // The second half of a double click may even arrive on the page that the first half has loaded.
  if (event.detail > 1) return event.preventDefault();
  if (!button.matches(".danger")) return disarm();
  if (armed?.button === button && !button.hasAttribute("aria-disabled")) return;
  event.preventDefault();
  arm(button);
});
// Pausing keeps the form's ID, so that another click repeats the request instead of making a new one.
document.addEventListener("submit", (event) => (submitting = event.target.matches("[method=post]")));
document.addEventListener("formdata", ({ target, formData }) => {
  // Without this field, the server shows a confirmation page.
  if (armed?.button.form === target) formData.set("sure", "yes");
}, true);
document.addEventListener("keydown", (event) => {
  if (event.repeat && event.key === "Enter" && armed) event.preventDefault();
  if (event.key !== "/" || event.target.matches("input, textarea, select")) return;
  event.preventDefault();
  document.querySelector(".find input").focus();
});
document.addEventListener("visibilitychange", () => document.hidden || (pointerMovedAt = -Infinity));
// Back can restore the page as it was when its form was sent.
addEventListener("pageshow", () => {
  submitting = false;
  disarm();
  showSelections();
});

// On a phone, the menu is a single scrolling row. Bring the current page into view.
document.querySelector("nav [aria-current]")?.scrollIntoView({ block: "nearest", inline: "center" });

const done = document.getElementById("done");
if (done) {
  const url = new URL(location.href);
  url.searchParams.delete("done");
  history.replaceState(null, "", url);
  // The notice keeps its space, because removing it would move rows and buttons under the pointer.
  setTimeout(() => (done.style.visibility = "hidden"), 8000);
}
keepUpdating(REFRESH_INTERVAL_MS);
