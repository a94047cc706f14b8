// The latest output of rank 0. Each request asks one host for only the new bytes, and a hidden page sends none.

import { create, updateSection } from "./elements.js";
import { inspect, prompt } from "./inspector.js";
import { post } from "./token.js";

const POLL_MS = 3_000;
const RETRY_MS = 15_000;
const MAX_LINES = 12;
const MAX_LINE_CHARS = 600;
let rounds = [];
let refusal = null;
let hasAllOutput = false;
let isLoading = false;
let dueAt = 0;
let loadedStage = "";

/** Load new output if it is due, or if the round or phase has changed. */
export async function pollOutput(run, isConnected) {
  const stage = `${run.round} ${run.phase}`;
  const isDue = stage !== loadedStage || performance.now() >= dueAt;
  // After a refusal, wait until the user has entered the token in the dialog.
  const canRead = refusal?.token !== prompt.acceptedToken;
  if (run.report.rounds.length && isConnected && isDue && canRead && !hasAllOutput && !isLoading && !document.hidden) {
    [isLoading, loadedStage] = [true, stage];
    const isHealthy = await load(run.run_id);
    [isLoading, dueAt] = [false, performance.now() + (isHealthy || refusal ? POLL_MS : RETRY_MS)];
  } else if (!isLoading) show(isConnected);
}

/** Return whether the controller and the host replied. */
async function load(runId) {
  const token = prompt.acceptedToken;
  // A progress bar on the last line is read again, and replaced.
  const offsets = Object.fromEntries(rounds.map(({ key, bar_offset: offset }) => [key, offset]));
  const reply = await post("logs", JSON.stringify({ rank: 0, offsets }), token);
  const result = (await reply?.json().catch(() => null)) ?? {};
  refusal = reply?.status === 403 ? { token, needsToken: result.needs_token } : null;
  if (result.rounds) {
    rounds = result.rounds.map((part) => {
      const last = rounds.find(({ key }) => key === part.key);
      if (last && !part.lines.length) return { ...last, error: part.error };
      const earlier = last?.lines.slice(0, last.bar_offset < last.offset ? -1 : undefined) ?? [];
      return { ...part, lines: part.run_id === runId ? [...earlier, ...part.lines].slice(-MAX_LINES) : [] };
    });
    hasAllOutput = result.ended;
  }
  show(true);
  return Boolean(result.rounds) && !rounds.at(-1)?.error;
}

function show(isConnected) {
  const section = document.getElementById("output");
  // Replacing the text would clear the user's selection.
  if (!getSelection().isCollapsed && section.contains(getSelection().anchorNode)) return;
  const { round, host, lines } = rounds.findLast((part) => part.lines.length) ?? {};
  const isIncomplete = !hasAllOutput && (!isConnected || Boolean(rounds.at(-1)?.error));
  updateSection("output", [round, lines, isIncomplete, Boolean(refusal?.needsToken && isConnected)], ([, , , needsToken]) => {
    if (needsToken) return [create("button", { onclick: () => inspect("logs", 0) }, "Enter the token to see it")];
    if (!lines) return [];
    // The controller has already escaped control characters.
    const textContent = lines.map((line) => (line.length > MAX_LINE_CHARS ? `${line.slice(0, MAX_LINE_CHARS)}…` : line)).join("\n");
    const note = `Round ${round} on ${host}.${isIncomplete ? " The last lines may be missing." : ""}`;
    return [create("div", { className: "tail", tabIndex: 0 }, create("pre", { textContent })), create("small", {}, note)];
  });
}
