// Dashboard entry point: renders each run.json and advances the timers between updates.

import { counted, create, hasEnded, nameResult, nameStatus, sanitize, setText } from "./elements.js";
import { showEvent } from "./events.js";
import { pollGpus } from "./gpus.js";
import { showHosts } from "./hosts.js";
import { follow } from "./live.js";
import { updateButtons } from "./operator.js";
import { pollOutput } from "./output.js";
import { showProgress, showRanks } from "./ranks.js";
import { showConnections, showCurve, showConstraints, showStats, showHeadline, showStore, showDiagnostics } from "./sections.js";
import { showSteps } from "./steps.js";
import { showTimeline } from "./timeline.js";
import { addKey } from "./token.js";

const live = document.getElementById("live");
let run = null;
let shownAt = 0;
let lostAt = null;
let isKeyRefused = false;
let age = 0; // Seconds since `run` arrived. It stops when the run ends or the connection is lost.

function show(next) {
  // A new run may have a different join command or dashboard version.
  if (run && run.run_id !== next.run_id) location.reload();
  run = next;
  shownAt = performance.now();
  age = 0;
  const started = new Date(1000 * run.began_at).toLocaleString("en-GB", { dateStyle: "medium", timeStyle: "long" });
  const names = [run.report.script, run.job_id ? `job ${run.job_id}` : `run ${run.run_id}`, `started ${started}`];
  setText(document.getElementById("run"), sanitize(names.filter(Boolean).join(" · ")));
  document.getElementById("join").hidden = !run.window.open || !document.querySelector("#join code");
  showDiagnostics(run);
  showHosts(run);
  showRanks(run);
  showProgress(run);
  showCurve(run);
  showConstraints(run);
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
    showStatus(lostAt === null || isOver ? nameStatus(run) : "disconnected");
    showHeadline(run, age);
    showStats(run, age);
    showSteps(run, age, lostAt === null);
    showTimeline(run, age);
    pollGpus(run, lostAt === null && run.phase === "training");
    pollOutput(run, lostAt === null);
  }
  if (lostAt !== null) {
    const lost = `No connection since ${new Date(lostAt).toLocaleTimeString("en-GB")}. Showing the last known state; reconnecting.`;
    const refused = "Another controller now has this port. Showing the last known state; open the link that the new one printed.";
    if (isOver) setText(live, "The controller has exited. This is its final state.");
    else setText(live, isKeyRefused ? refused : lost);
  }
}

function showStatus(status) {
  const { joined_ranks: ranks, window: { quorum } } = run;
  const joined = ranks < quorum ? `${ranks.toLocaleString("en")} of ${counted(quorum, "rank")}` : counted(ranks, "rank");
  const name = nameResult(status);
  document.body.dataset.status = document.getElementById("summary").className = status;
  document.title = sanitize(`${["waiting", "staging"].includes(status) ? `${joined}, ` : ""}${name} · ${run.report.script ?? "flodl"}`);
  setText(document.querySelector("h1"), name[0].toUpperCase() + name.slice(1));
}

function onConnection(status, isRefused) {
  isKeyRefused = isRefused;
  lostAt = status ? null : (lostAt ?? Date.now());
  document.body.classList.toggle("offline", !status);
  if (status) setText(live, status);
  tick();
}

document.querySelector("h1").ariaLive = "polite";
for (const link of document.querySelectorAll("footer a")) link.href = addKey(link.href);
follow({ show, onEvent: showEvent, onConnection });
setInterval(tick, 1000);
for (const code of document.querySelectorAll("#join code")) {
  const copy = create("button", {}, "Copy");
  copy.onclick = () => {
    // The Clipboard API requires HTTPS. If copying fails, the text stays selected.
    getSelection().selectAllChildren(code);
    copy.textContent = document.execCommand("copy") ? "Copied" : "Press Ctrl-C";
  };
  code.after(copy);
}
