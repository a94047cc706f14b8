// DOM helpers. Strings always become text nodes, so data from hosts is never parsed as HTML.

import { patch } from "./patch.js";

const MAX_CHARS = 1000;

/** Truncate text and escape unprintable and bidirectional control characters. Line breaks and joiners are text. */
export function sanitize(text) {
  const value = String(text);
  const cut = value.length > MAX_CHARS ? `${value.slice(0, MAX_CHARS)}…` : value;
  return cut.replace(/(?![\n\u200c\u200d])[\p{C}\p{Zl}\p{Zp}]/gu, (char) => `\\u{${char.codePointAt(0).toString(16)}}`);
}

/** Create an element. Children that are not nodes become text. */
export function create(name, properties = {}, ...children) {
  const element = Object.assign(document.createElement(name), properties);
  element.append(...children.map((child) => (child instanceof Node ? child : sanitize(child))));
  return element;
}

export function createSvg(name, attributes, ...children) {
  const element = document.createElementNS("http://www.w3.org/2000/svg", name);
  for (const [key, value] of Object.entries(attributes)) element.setAttribute(key, value);
  element.append(...children);
  return element;
}

/** Create a table. A cell is a string, an element or an array of them. `describeRow` returns a row's properties. */
export function table(headings, rows, describeRow = () => ({})) {
  const cell = (name, content, properties) => create(name, properties, ...[content].flat());
  const head = headings.map((heading) => cell("th", heading, { scope: "col" }));
  const body = rows.map((row, index) => create("tr", describeRow(index), ...row.map((content) => cell("td", content))));
  return create("table", {}, create("thead", {}, create("tr", {}, ...head)), create("tbody", {}, ...body));
}

/** Set the text only if it changed, so that screen readers do not repeat it. */
export function setText(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

/** Split a sentence so that no line can break inside an option such as `--hang-timeout`. */
export function protectOptions(text) {
  const parts = sanitize(text).split(/(?<![\w-])(--[a-z-]{1,24})/);
  return parts.map((part, index) => (index % 2 ? create("span", { className: "option" }, part) : new Text(part)));
}

export function setSentence(element, text) {
  patch(element, text ? protectOptions(text) : []);
}

const rendered = new Map();

/** Update a section if `value` changed. Hide it if `build` returns no elements. */
export function updateSection(id, value, build) {
  const text = JSON.stringify(value);
  if (rendered.get(id) === text) return;
  rendered.set(id, text);
  const children = build(value);
  const section = document.getElementById(id);
  section.hidden = !children.length;
  patch(section.querySelector(".body"), children);
}

export function pluralize(noun, count) {
  return count === 1 ? noun : `${noun}s`;
}

/** `1 host`, `2,000 hosts`. */
export function counted(count, noun) {
  return `${count.toLocaleString("en")} ${pluralize(noun, count)}`;
}

/** `52 s`, `4 min 52 s`, `2 h 3 min`, `54 days 2 h`. */
export function duration(secs) {
  const value = Math.floor(secs);
  const [hours, minutes] = [Math.floor(value / 3600), Math.floor(value / 60) % 60];
  if (hours >= 48) return `${Math.floor(hours / 24)} days ${hours % 24} h`;
  if (hours) return `${hours} h ${minutes} min`;
  return minutes ? `${minutes} min ${value % 60} s` : `${value} s`;
}

/** Format a measured time as the report does: `9.7 s`, `52 s`. */
export function formatSecs(secs) {
  return secs < 10 ? `${secs.toFixed(1)} s` : duration(Math.round(secs));
}

/** Return the word that `flodl-tw status` and the report use for a status, a result or an activity. */
export function nameStatus(run, value) {
  return run.display_names[value] ?? value;
}

/** Return the sentence in one of the window's countdowns, for a document that is `age` seconds old. */
export function formatCountdown({ before, secs, after }, age) {
  return secs === null ? before + after : before + duration(Math.max(0, secs - age)) + after.replace(/^ s/, "");
}

/** Create one element per line of a cause's details. A long path wraps before its file name, not inside it. */
export function createLines(lines) {
  const split = (line) => sanitize(line).split(/(?<=\/)(?=[\w.-]+\.py\b)/);
  return lines.map((line) => create("div", {}, ...split(line).flatMap((part) => [create("wbr"), new Text(part)]).slice(1)));
}

/** Format sorted numbers as ranges: `0-7, 12`. */
export function formatRanges(numbers) {
  const ranges = [];
  for (const number of numbers) {
    const last = ranges.at(-1);
    if (last && last[1] === number - 1) last[1] = number;
    else ranges.push([number, number]);
  }
  return ranges.map(([first, last]) => (first === last ? `${first}` : `${first}-${last}`)).join(", ");
}

export function formatBytes(bytes) {
  return bytes < 2 ** 30 ? `${Math.round(bytes / 2 ** 20)} MiB` : `${(bytes / 2 ** 30).toFixed(1)} GiB`;
}

export function hasEnded(run) {
  return ["done", "failed"].includes(run.phase);
}

/** Return whether the host declared a dataset or model signature, as only flodl programs do. */
export function hasSignature(member) {
  return /[^0]/.test(member.dataset_sig) || member.model_sig !== null;
}
