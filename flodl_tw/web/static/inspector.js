// A dialog with a rank's logs or stacks. A token entered here stays in memory until the page is closed.

import { counted, create, formatRanges, hasEnded } from "./elements.js";
import { patch } from "./patch.js";
import { RankLog } from "./rank-log.js";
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
let request = null; // The request for stacks, or null if the dialog shows `log`.
let log = null;
let generation = 0; // Invalidates the responses and timers of earlier loads.

/** Show `kind` ("logs" or "stacks") for a rank, or for all ranks if it is null. */
export function inspect(kind, rank) {
  const send = (body) => prompt.post(kind, body, rank === null ? kind : `${kind} --rank ${rank}`);
  request = kind === "stacks" ? () => send(JSON.stringify({ rank })) : null;
  log = kind === "logs" ? new RankLog(rank, send) : null;

  title.textContent = dialog.ariaLabel = rank === null ? "Stacks of all ranks" : `${kind === "logs" ? "Logs" : "Stack"} of rank ${rank}`;
  prompt.errorLine.textContent = "";
  content.replaceChildren("Loading…");
  document.body.append(dialog);
  dialog.showModal();
  load();
}

/** Read the last lines of an open log before the controller exits. `final` is its last document. */
export async function readLastLogs(final) {
  if (!dialog.open || !log || prompt.isAsking) return;
  await load();
  if (hasEnded(final)) generation++;
}

function load() {
  return log ? loadLogs(++generation) : loadStacks(++generation);
}

async function loadStacks(current) {
  const result = await request();
  if (current !== generation) return;
  if (result) patch(content, result.groups.flatMap(renderGroup));
  else if (!content.childElementCount) content.replaceChildren();
}

async function loadLogs(current) {
  await log.read();
  if (current !== generation) return;
  const render = () => patch(content, log.rounds.flatMap((part) => renderRound(part, log.rounds.at(-1).run_id)));
  log.show(() => content, render);

  // An error may pass, as in a failover. A request for the token needs the user.
  if (!prompt.isAsking) setTimeout(() => current === generation && dialog.open && load(), POLL_MS);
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

function renderRound({ key, run_id: id, round, host, failed, isCut, lines, error }, latestId) {
  const heading = `${failed ? "Failed round" : "Round"} ${round}${id === latestId ? "" : " of an earlier run"} on ${host}${isCut ? ", last lines" : ""}`;
  return block(heading, failed, lines.length ? lines : [error ?? "No output yet."], key);
}

/** The controller has already escaped control characters in `lines`. */
function block(heading, isMarked, lines, key = "") {
  return [create("h3", { key, className: isMarked ? "odd" : "" }, heading), create("pre", { key, textContent: lines.join("\n") })];
}

form.onsubmit = (event) => {
  event.preventDefault();
  load();
};
