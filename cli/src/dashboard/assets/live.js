// @ts-check
// Keeps the page up to date through server-sent events, and shows the age of its data. Data that cannot be refreshed stays, marked as stale.
import { drawCharts } from "./charts.js";
import { patchChildren } from "./patch.js";

const live = /** @type {HTMLElement} */ (document.getElementById("live"));
const status = /** @type {HTMLElement} */ (document.getElementById("status"));
const refreshMs = Number(live.dataset.refreshMs);

/** How far the browser's clock is ahead of the server's. They differ behind an SSH tunnel. */
let clockOffsetMs = 0;
/** @type {EventSource | undefined} */
let events;
/** @type {HTMLElement | undefined} An update that waits while text is selected. */
let pending;
/** @type {string | undefined} Why the last update failed. */
let failure = findFailure(live);

/** @param {HTMLElement} content */
function findFailure(content) {
  return content.querySelector(":scope > .error")?.textContent?.trim();
}

/** @param {number} ms */
function formatAge(ms) {
  const seconds = Math.max(0, Math.floor(ms / 1000));
  if (seconds < 120) return `${seconds} s`;
  return seconds < 7200 ? `${Math.floor(seconds / 60)} min` : `${Math.floor(seconds / 3600)} h`;
}

/**
 * @param {Element} element
 * @param {string} text
 */
function setText(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

/**
 * The age of the data in an element, and whether it is stale.
 * @param {Element} element
 */
function measureAge(element) {
  const { atMs, staleMs } = /** @type {HTMLElement} */ (element.closest("[data-at-ms]")).dataset;
  const ageMs = Date.now() - clockOffsetMs - Number(atMs);
  return { age: formatAge(ageMs), isStale: staleMs !== undefined && (failure !== undefined || ageMs > Number(staleMs)) };
}

function showAges() {
  for (const label of live.querySelectorAll(".age")) {
    const { age, isStale } = measureAge(label);
    setText(label, isStale ? `stale: ${age} old` : `${age} ago`);
    label.closest("section")?.classList.toggle("stale", isStale);
  }
  const snapshot = live.querySelector(".snapshot");
  const { age, isStale } = snapshot ? measureAge(snapshot) : { age: undefined, isStale: true };
  const isLost = events !== undefined && events.readyState !== EventSource.OPEN;
  const cause = failure ?? (pending ? "paused while text is selected" : isLost ? "no connection to isthmus dashboard" : "waiting for an update");
  setText(status, !isStale ? (refreshMs ? "live" : "") : age ? `Not live. This page is ${age} old: ${cause}` : "No data");
  document.body.classList.toggle("outdated", isStale);
}

function applyUpdate() {
  if (pending && getSelection()?.isCollapsed !== false) {
    const focused = document.activeElement;
    patchChildren(live, pending);
    pending = undefined;
    // A row that changes its place loses the focus.
    if (focused !== document.activeElement && (focused instanceof HTMLElement || focused instanceof SVGElement)) {
      focused.focus({ preventScroll: true });
    }
    drawCharts(live);
  }
  showAges();
}

/** Only a visible tab keeps a stream, because a browser has six connections for all tabs. */
function follow() {
  events?.close();
  events = undefined;
  showAges();
  if (document.hidden || !refreshMs) return;
  let fastestMs = Infinity;
  events = new EventSource(location.href.split("#")[0]);
  events.onopen = () => (fastestMs = Infinity);
  events.onmessage = (event) => {
    /** @type {{nowMs: number, page: string}} */
    const { nowMs, page } = JSON.parse(event.data);
    // The fastest event gives the offset, so that an event that was delayed by a suspend does not look new.
    clockOffsetMs = fastestMs = Math.min(fastestMs, Date.now() - nowMs);
    const next = new DOMParser().parseFromString(page, "text/html").getElementById("live");
    if (!next) return;
    failure = findFailure(next);
    pending = failure !== undefined && live.querySelector(".snapshot") ? undefined : next;
    applyUpdate();
  };
}

showAges();
drawCharts(live);
setInterval(applyUpdate, 1000);
setTimeout(follow, refreshMs);
document.addEventListener("visibilitychange", follow);
