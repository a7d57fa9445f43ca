// Helpers for DOM elements and for formatting numbers.

const SVG = "http://www.w3.org/2000/svg";

/** Hues for terms. Consecutive terms differ clearly, and none uses the red of errors or the brown of warnings. */
const HUES = [258, 165, 305, 215, 345, 135];

/** Returns the element with this ID. */
export function byId(id) {
  return document.getElementById(id);
}

/**
 * Like `byId`, for type-checked code: it fails unless the element exists and has this type.
 * @template {HTMLElement} T
 * @param {string} id
 * @param {new () => T} type
 * @returns {T}
 */
export function typedElement(id, type) {
  const found = byId(id);
  if (found instanceof type) return found;
  throw new Error(`#${id} is not an ${type.name}`);
}

/** @param {string} id */
export function element(id) {
  return typedElement(id, HTMLElement);
}

/** Creates an element with a class, text or children. */
export function make(tag, className = "", ...children) {
  const element = document.createElement(tag);
  if (className) element.className = className;
  element.append(...children);
  return element;
}

/** Creates an SVG element with attributes and children. */
export function shape(tag, attributes = {}, ...children) {
  const element = document.createElementNS(SVG, tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children);
  return element;
}

/** Sets a text only if it differs, to avoid clearing selections and triggering screen readers. */
export function setText(element, text) {
  if (element.textContent !== String(text)) element.textContent = text;
}

/** Sets an attribute only if it differs. */
export function setAttribute(element, name, value) {
  if (element.getAttribute(name) !== String(value)) element.setAttribute(name, value);
}

/** Gives an element the color of a term. */
export function setTerm(element, term) {
  if (element.dataset.term === String(term)) return;
  element.dataset.term = term;
  element.style.setProperty("--hue", HUES[(term + HUES.length - 1) % HUES.length]);
}

/** Returns whether the user prefers reduced motion. */
export function isStill() {
  return matchMedia("(prefers-reduced-motion: reduce)").matches;
}

/** Formats `1234567` bytes as `1.2 MiB`. */
export function bytes(count) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  let unit = 0;
  while (count >= 1024 && unit < units.length - 1) {
    count /= 1024;
    unit += 1;
  }
  return `${unit && count < 10 ? count.toFixed(1) : Math.round(count)} ${units[unit]}`;
}

/** Formats microseconds with a suitable unit. */
export function micros(value) {
  if (!value) return "–";
  if (value < 1000) return `${value} µs`;
  if (value < 1e6) return `${(value / 1000).toFixed(value < 10000 ? 1 : 0)} ms`;
  return `${(value / 1e6).toFixed(1)} s`;
}

/**
 * Formats a date in the browser's time zone, such as `2027-01-03 17:55:08`. An unknown date is empty.
 * @param {string} [ms]
 */
export function dateText(ms) {
  return ms ? new Date(Number(ms)).toLocaleString("sv-SE") : "";
}

/** Formats a duration in milliseconds, such as `3 h 12 m`. */
export function age(ms) {
  const seconds = Math.floor(ms / 1000);
  if (seconds < 60) return `${seconds} s`;
  const minutes = Math.floor(seconds / 60);
  if (minutes < 60) return `${minutes} m ${seconds % 60} s`;
  const hours = Math.floor(minutes / 60);
  if (hours < 24) return `${hours} h ${minutes % 60} m`;
  return `${Math.floor(hours / 24)} d ${hours % 24} h`;
}
