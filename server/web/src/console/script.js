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

// A hanging node never replies. After this time the page counts as stale, and the next request does not wait any longer.
const OVERDUE_MS = 4000;
// A slow reply is still used until then.
const GIVE_UP_MS = 12000;
const NO_ANSWER = "the node does not answer";

const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
const parse = (text) => new DOMParser().parseFromString(text, "text/html");

// The line that tells since when the page has not changed, and why.
const freshness = {
  updatedAt: new Date(),
  show(text, isStale) {
    const line = document.querySelector(".freshness");
    // A screen reader would repeat the same text.
    if (line.textContent !== text) line.textContent = text;
    document.body.classList.toggle("stale", isStale);
  },
  markFresh() {
    this.updatedAt = new Date();
    this.show("", false);
  },
  markPaused(why) {
    this.show(`This page is paused since ${this.updatedAt.toLocaleTimeString()}, because ${why}.`, false);
  },
  markStale(why) {
    this.show(`This page is not up to date since ${this.updatedAt.toLocaleTimeString()}: ${why}`, true);
  },
};

// Loads `address()` again and again while `isWanted()`, and passes each good reply to `use`, with its text.
async function poll({ address, everyMs, isWanted, use }) {
  // Requests are numbered, because an overdue one may end after a later one.
  let lastEnded = 0;
  const load = async (number) => {
    let response, text;
    try {
      response = await fetch(address(), { signal: AbortSignal.timeout(GIVE_UP_MS) });
      text = await response.text();
    } catch {
      if (number > lastEnded) freshness.markStale(NO_ANSWER);
      return;
    }
    if (number < lastEnded) return;
    lastEnded = number;
    // A token is needed, or another cluster has this address now.
    if (response.redirected || response.status === 409) location.reload();
    else if (response.ok) use(text, response);
    else freshness.markStale(parse(text).querySelector("[role=alert]")?.textContent ?? NO_ANSWER);
  };
  for (let number = 1; ; number++) {
    await sleep(everyMs);
    if (document.hidden && isWanted()) {
      freshness.markPaused("it was hidden");
      await new Promise((resolve) => document.addEventListener("visibilitychange", resolve, { once: true }));
    }
    if (!isWanted()) continue;
    const isOverdue = await Promise.race([load(number), sleep(OVERDUE_MS).then(() => true)]);
    if (isOverdue) freshness.markStale(NO_ANSWER);
  }
}

// What a person would lose if the part were replaced now. Undefined if nothing.
function findUse(part) {
  const focused = document.activeElement;
  const selection = document.getSelection();
  if (part.querySelector("input:checked")) return "rows are selected";
  if (!selection.isCollapsed && selection.containsNode(part, true)) return "text is selected";
  if (part.contains(focused) && !focused.matches("[tabindex], [data-keep] > summary")) {
    return "a link, button or field has the focus. Click beside it to continue";
  }
}

// A part with data-refresh="2" is replaced every two seconds, unless nobody sees it or somebody uses it.
const refreshed = () => document.querySelector("[data-refresh]");
if (refreshed()) {
  poll({
    address: () => location.href,
    everyMs: Number(refreshed().dataset.refresh) * 1000,
    // Also while it is in use, to notice a node that stops answering.
    isWanted: () => refreshed() !== null,
    use(text) {
      const shown = refreshed();
      if (!shown) return;
      const use = findUse(shown);
      if (use) return freshness.markPaused(use);
      const page = parse(text);
      const next = page.querySelector("[data-refresh]");
      if (next) replace(shown, next);
      // The transaction has ended, so its page has no forms and no refresh any more.
      else replace(document.querySelector("main"), page.querySelector("main"));
      const [menu, newMenu] = [document, page].map((each) => each.querySelector("nav"));
      if (menu && newMenu && !menu.contains(document.activeElement)) menu.replaceWith(newMenu);
      freshness.markFresh();
    },
  });
}

// The live page asks for the rows after the last one that it has.
const live = document.querySelector("[data-live]");
if (live) {
  const MAX_ROWS = 500;
  const pause = document.querySelector("[data-pause]");
  const isPaused = () => pause.hasAttribute("data-paused");
  let after = live.dataset.after;
  pause.addEventListener("click", () => {
    pause.toggleAttribute("data-paused");
    pause.textContent = isPaused() ? "Continue" : "Pause";
    if (isPaused()) freshness.markPaused("you have pressed Pause");
  });
  poll({
    address: () => `${live.dataset.live}&after=${after}`,
    everyMs: 1000,
    isWanted: () => !isPaused(),
    use(text, response) {
      // An overdue reply may have brought the same rows.
      const isRepeat = new URL(response.url).searchParams.get("after") !== after;
      if (isPaused() || isRepeat) return;
      after = response.headers.get("verdict-index");
      live.insertAdjacentHTML("afterbegin", text);
      while (live.rows.length > MAX_ROWS) live.deleteRow(-1);
      freshness.markFresh();
    },
  });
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
