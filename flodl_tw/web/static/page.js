// Dashboard entry point: renders each run.json and advances the timers between updates.

import { counted, hasEnded, nameStatus, sanitize, setText } from "./elements.js";
import { addEvent, showEvents } from "./events.js";
import { pollGpus } from "./gpus.js";
import { showHosts } from "./hosts.js";
import { readLastLogs } from "./inspector.js";
import { follow } from "./live.js";
import { closeConfirmation, updateButtons } from "./operator.js";
import { pollOutput, readLastOutput } from "./output.js";
import { showProgress, showRanks } from "./ranks.js";
import { showConnections, showConstraints, showCurve, showDiagnostics, showHeadline, showJoinCommands, showLastRun, showStats, showStore } from "./sections.js";
import { showSteps } from "./steps.js";
import { showTimeline } from "./timeline.js";
import { addKey } from "./token.js";

const live = document.getElementById("live");
let run = null;
let shownAt = 0;
let lostAt = null;
let isKeyRefused = false;
let isPaused = false;
let age = 0; // Seconds since `run` arrived. It stops when the run ends or the connection is lost.

function show(next) {
  // Another controller has its own event numbers, and may need other scripts.
  const isSameController = !run || (run.version === next.version && [next, ...next.previous].some(({ run_id: id }) => id === run.run_id));
  if (!isSameController) return location.reload();

  run = next;
  shownAt = performance.now();
  age = 0;
  const started = new Date(1000 * run.began_at).toLocaleString("en-GB", { dateStyle: "medium", timeStyle: "long" });
  const names = [run.report.script, run.job_id ? `job ${run.job_id}` : `run ${run.run_id}`, `started ${started}`];
  setText(document.getElementById("run"), sanitize(names.filter(Boolean).join(" · ")));

  showLastRun(run);
  showDiagnostics(run);
  showHosts(run);
  showRanks(run);
  showProgress(run);
  showCurve(run);
  showConstraints(run);
  showJoinCommands(run);
  showStore(run);
  showConnections(run);
  updateButtons(run);
  tick();
}

/** Update the time-dependent elements. */
function tick() {
  const isOver = run && hasEnded(run);
  if (lostAt === null && !isOver) age = (performance.now() - shownAt) / 1000;
  if (run) {
    showStatus(lostAt === null || isOver ? run.display_status : "disconnected");
    showHeadline(run, age);
    showStats(run, age);
    showSteps(run, age, lostAt === null);
    showTimeline(run, age);
    showEvents(run);
    pollGpus(run, lostAt === null && run.phase === "training");
    pollOutput(run, lostAt === null);
  }
  if (lostAt !== null) setText(live, describeLoss(isOver));
}

function describeLoss(isOver) {
  if (isOver) return "The controller has exited. This is its final state.";
  if (isKeyRefused) return "Another controller now has this port. Showing the last known state; open the link that the new one printed.";
  return `No connection since ${new Date(lostAt).toLocaleTimeString("en-GB")}. Showing the last known state; reconnecting.`;
}

function showStatus(status) {
  const name = nameStatus(run, status);
  document.body.dataset.status = document.getElementById("summary").className = status;
  setText(document.querySelector("h1"), name[0].toUpperCase() + name.slice(1));

  const { joined_ranks: ranks, window: { quorum } } = run;
  const joined = ranks < quorum ? `${ranks.toLocaleString("en")} of ${counted(quorum, "rank")}` : counted(ranks, "rank");
  const state = ["waiting", "staging"].includes(status) ? `${joined}, ${name}` : name;
  // A paused tab does not know the current state.
  const parts = isPaused && !hasEnded(run) ? [] : [state];
  document.title = sanitize([...parts, run.report.script ?? "flodl"].join(" · "));
}

function onConnection(status, isRefused) {
  isKeyRefused = isRefused;
  isPaused = status === "paused";
  lostAt = status ? null : (lostAt ?? Date.now());
  document.body.classList.toggle("offline", !status);
  if (status) setText(live, status);
  else closeConfirmation();
  tick();
}

function onFinal(final) {
  return Promise.all([readLastOutput(final), readLastLogs(final)]);
}

for (const link of document.querySelectorAll("footer a")) link.href = addKey(link.href);
const refresh = follow({ show, onEvent: addEvent, onConnection, onFinal });
setInterval(() => {
  tick();
  // No event announces that the join window is overdue.
  const hasExpired = age >= (run?.window.closing?.secs ?? Infinity);
  if (hasExpired && lostAt === null && !document.hidden) refresh();
}, 1000);
