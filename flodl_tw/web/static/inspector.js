// A dialog with a rank's logs or stacks. A token entered here stays in memory until the page is closed.

import { counted, create, formatRanges } from "./elements.js";
import { TokenPrompt } from "./token.js";

const POLL_MS = 2000;
const GAP_FILE = "<frames omitted>";
const title = create("h2");
export const prompt = new TokenPrompt();
const form = create("form", {}, prompt.element);
const content = create("div", { className: "content", tabIndex: 0 });
const refresh = create("button", { onclick: load }, "Refresh");
const close = create("button", { autofocus: true, onclick: () => dialog.close() }, "Close");
const dialog = create("dialog", { id: "inspector" }, title, form, prompt.errorLine, content, create("p", { className: "buttons" }, refresh, close));
let target = null;
let generation = 0; // Invalidates the responses and timers of earlier loads.
let rendered = "";

/** Show `kind` ("logs" or "stacks") for a rank, or for all ranks if it is null. */
export function inspect(kind, rank) {
  target = { kind, rank };
  title.textContent = dialog.ariaLabel = rank === null ? "Stacks of all ranks" : `${kind === "logs" ? "Logs" : "Stack"} of rank ${rank}`;
  prompt.errorLine.textContent = rendered = "";
  content.replaceChildren("Loading…");
  document.body.append(dialog);
  dialog.showModal();
  load();
}

async function load() {
  const current = ++generation;
  const { kind, rank } = target;
  const result = await prompt.post(kind, JSON.stringify({ rank }), rank === null ? kind : `${kind} --rank ${rank}`);
  if (current !== generation) return;
  if (!result) {
    if (!rendered) content.replaceChildren();
    return;
  }
  render(result);
  if (kind === "logs" && !result.ended) setTimeout(() => current === generation && dialog.open && load(), POLL_MS);
}

function render(result) {
  const text = JSON.stringify(result);
  const isSelecting = !getSelection().isCollapsed && content.contains(getSelection().anchorNode);
  if (text === rendered || isSelecting) return;
  rendered = text;
  const isAtEnd = content.scrollTop + content.clientHeight >= content.scrollHeight - 4;
  content.replaceChildren(...(result.groups?.flatMap(renderGroup) ?? result.rounds.flatMap((part) => renderRound(part, result.rounds.at(-1).run_id))));
  if (result.rounds && isAtEnd) content.scrollTop = content.scrollHeight;
}

function formatFrame({ file, line, function: name, code, is_changed: isChanged }) {
  if (file === GAP_FILE) return file;
  const mark = isChanged ? " [file has changed]" : "";
  return `${file}:${line} in ${name}${code ? `: ${code}${mark}` : ""}`;
}

function renderGroup({ ranks, hosts, suspected, frames, handled, error }) {
  const names = hosts.length > 4 ? counted(hosts.length, "host") : hosts.join(", ");
  const heading = `${ranks.length > 1 ? "Ranks" : "Rank"} ${formatRanges(ranks)} on ${names}${suspected ? " (suspected)" : ""}`;
  const shown = frames.filter(({ file }, depth) => depth === 0 || !file.startsWith("<frozen importlib."));
  const lines = shown.map(formatFrame).reverse();
  if (handled) lines.push(`while handling ${handled}`);
  return block(heading, suspected, error ? [`No stack: ${error}`] : lines);
}

function renderRound({ run_id: id, round, host, failed, skipped_bytes: skipped, lines, error }, latestId) {
  const heading = `${failed ? "Failed round" : "Round"} ${round}${id === latestId ? "" : " of an earlier run"} on ${host}${skipped ? `, after ${counted(skipped, "byte")}` : ""}`;
  return block(heading, failed, lines.length ? lines : [error ?? "No output yet."]);
}

/** The controller has already escaped control characters in `lines`. */
function block(heading, isMarked, lines) {
  return [create("h3", { className: isMarked ? "odd" : "" }, heading), create("pre", { textContent: lines.join("\n") })];
}

form.onsubmit = (event) => {
  event.preventDefault();
  load();
};
