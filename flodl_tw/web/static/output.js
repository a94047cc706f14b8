// The latest output of rank 0, or of the rank that failed the run. A hidden page reads it only at the end.

import { create, hasEnded, setText, updateSection } from "./elements.js";
import { inspect, prompt } from "./inspector.js";
import { RankLog } from "./rank-log.js";
import { post } from "./token.js";

const POLL_MS = 3_000;
const RETRY_MS = 15_000;
const MAX_LINE_CHARS = 600;
const section = document.getElementById("output");
let log = new RankLog(0, send);
let run = null;
let refusal = null;
let isConnected = true;
let hasAllOutput = false;
let isLoading = false;
let dueAt = 0;
let loadedStage = "";

async function send(body) {
  const token = prompt.acceptedToken;
  const reply = await post("logs", body, token);
  const result = (await reply?.json().catch(() => null)) ?? null;
  if (reply) refusal = reply.status === 403 ? { token, needsToken: result?.needs_token } : null;
  return result;
}

function canRead() {
  const hasRanks = run.report.rounds.length > 0 || run.last_run !== null;
  // After a refusal, wait until the user has entered the token in the dialog.
  return hasRanks && refusal?.token !== prompt.acceptedToken;
}

/** Load new output if it is due, or if the round or phase has changed. */
export async function pollOutput(latest, isReachable) {
  run = latest;
  isConnected = isReachable;
  const stage = `${run.run_id} ${run.round} ${run.phase} ${run.failure_cause?.rank}`;
  const isDue = stage !== loadedStage || performance.now() >= dueAt;
  if (isDue && isConnected && canRead() && !isLoading && !document.hidden) {
    isLoading = true;
    loadedStage = stage;
    const isHealthy = await load();
    isLoading = false;
    dueAt = performance.now() + (isHealthy || refusal ? POLL_MS : RETRY_MS);
  }
  show();
}

/** Read the last lines before the controller exits. `final` is its last document. */
export async function readLastOutput(final) {
  run = final;
  if (canRead()) await load();
  show();
}

/** Return whether the controller and the host replied. */
async function load() {
  const rank = run.failure_cause?.rank ?? 0;
  if (rank !== log.rank) log = new RankLog(rank, send);
  const isLast = hasEnded(run);
  const result = await log.read();
  if (result?.rounds) hasAllOutput = result.ended || isLast;
  return Boolean(result?.rounds) && !log.rounds.at(-1)?.error;
}

function show() {
  const needsToken = Boolean(refusal?.needsToken && isConnected);
  const part = log.rounds.findLast(({ lines }) => lines.length);
  const isIncomplete = (!hasAllOutput && !isConnected) || Boolean(log.rounds.at(-1)?.error);
  setText(section.querySelector("h2"), `Output of rank ${log.rank}`);

  const build = () => {
    if (needsToken) return [create("button", { onclick: () => inspect("logs", log.rank) }, "Enter the token to see it")];
    if (!part) return [];
    // The controller has already escaped control characters.
    const textContent = part.lines.map((line) => (line.length > MAX_LINE_CHARS ? `${line.slice(0, MAX_LINE_CHARS)}…` : line)).join("\n");
    const origin = `Round ${part.round}${part.run_id === run.run_id ? "" : " of an earlier run"} on ${part.host}.`;
    const note = isIncomplete ? `${origin} The last lines may be missing.` : origin;
    return [create("div", { className: "tail", tabIndex: 0 }, create("pre", { textContent })), create("small", {}, note)];
  };
  const state = [log.rank, part?.key, part?.offset, run.run_id, isIncomplete, needsToken];
  log.show(() => section.querySelector(".tail"), () => updateSection("output", state, build));
}
