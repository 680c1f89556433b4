// Refreshes the parts of a page that change. Without it, the pages work as well.
"use strict";

// Wide tables and pictures, which can be scrolled sideways.
const wideParts = (part) => [...part.querySelectorAll("[tabindex]")];

// Details and fields that keep their state, by their name and their place among those of that name.
function keptParts(part) {
  const kept = new Map();
  for (const each of part.querySelectorAll("[data-keep]")) {
    let name = each.dataset.keep;
    while (kept.has(name)) name += "+";
    kept.set(name, each);
  }
  return kept;
}

function replace(part, next) {
  const [kept, focused] = [keptParts(part), document.activeElement];
  let toFocus;
  for (const [name, each] of keptParts(next)) {
    const old = kept.get(name);
    if (!old) continue;
    if (each.matches("details")) each.open = old.open;
    else each.value = old.value;
    if (old.contains(focused)) toFocus = each.querySelector("summary");
  }
  const before = wideParts(part).map((each) => ({ left: each.scrollLeft, hasFocus: each === document.activeElement }));
  part.replaceWith(next);
  toFocus?.focus({ preventScroll: true });
  wideParts(next).forEach((each, place) => {
    each.scrollLeft = before[place]?.left ?? 0;
    if (before[place]?.hasFocus) each.focus({ preventScroll: true });
  });
}

// A part with data-refresh="2" is replaced every two seconds, unless nobody sees it or somebody uses it.
for (const part of document.querySelectorAll("[data-refresh]")) {
  let shown = part;
  const isUsed = () =>
    (shown.contains(document.activeElement) && !document.activeElement.matches("[tabindex], [data-keep] > summary")) ||
    shown.querySelector("input:checked") ||
    !document.getSelection().isCollapsed;
  const refresh = async () => {
    if (isUsed() || document.hidden) return;
    try {
      const response = await fetch(location.href);
      if (response.redirected) return location.reload();
      const page = new DOMParser().parseFromString(await response.text(), "text/html");
      // Somebody may have begun to use it while the reply was on its way.
      if (isUsed()) return;
      const next = page.querySelector("[data-refresh]");
      document.body.classList.toggle("stale", !next && !response.ok);
      if (next) {
        replace(shown, next);
        shown = next;
      } else if (response.ok) {
        // The transaction has ended, so its page has no forms and no refresh any more.
        replace(document.querySelector("main"), page.querySelector("main"));
        clearInterval(timer);
      }
      const [menu, newMenu] = [document, page].map((each) => each.querySelector("nav"));
      if (menu && newMenu && !menu.contains(document.activeElement)) menu.replaceWith(newMenu);
    } catch {
      document.body.classList.add("stale");
    }
  };
  const timer = setInterval(refresh, Number(part.dataset.refresh) * 1000);
}

// The live page asks for the rows after the last one that it has.
const live = document.querySelector("[data-live]");
if (live) {
  const MAX_ROWS = 500;
  const pause = document.querySelector("[data-pause]");
  let after = live.dataset.after;
  pause.addEventListener("click", () => {
    const isPaused = pause.toggleAttribute("data-paused");
    pause.textContent = isPaused ? "Continue" : "Pause";
  });
  const ask = async () => {
    if (!document.hidden && !pause.hasAttribute("data-paused")) {
      try {
        const response = await fetch(`${live.dataset.live}&after=${after}`);
        if (response.status === 409) return location.reload();
        if (response.ok) {
          after = response.headers.get("verdict-index");
          live.insertAdjacentHTML("afterbegin", await response.text());
          while (live.rows.length > MAX_ROWS) live.deleteRow(-1);
        }
        document.body.classList.toggle("stale", !response.ok);
      } catch {
        document.body.classList.add("stale");
      }
    }
    setTimeout(ask, 1000);
  };
  ask();
}

document.addEventListener("change", ({ target }) => {
  if (!target.matches("[data-select-all]")) return;
  for (const box of target.closest("table").querySelectorAll("input")) box.checked = target.checked;
});

// A second click on the button of a form does nothing.
document.addEventListener("submit", (event) => {
  if (event.target.method !== "post") return;
  if (event.target.dataset.sent) event.preventDefault();
  event.target.dataset.sent = "yes";
});
// After a step back in the history, the form can be sent again.
addEventListener("pageshow", () => [...document.forms].forEach((form) => delete form.dataset.sent));
