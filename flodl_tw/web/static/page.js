// Dashboard entry point: renders each run.json and advances the timers between updates.

import { create, setText, stalledSecs } from "./elements.js";
import { showEvent } from "./events.js";
import { showHosts } from "./hosts.js";
import { follow } from "./live.js";
import { updateButtons } from "./operator.js";
import { showProgress, showRanks } from "./ranks.js";
import { showConnections, showCurve, showConstraints, showStats, showHeadline, showPhases, showStore, showDiagnostics } from "./sections.js";

const live = document.getElementById("live");
let run = null;
let shownAt = 0;
let lostAt = null;

function show(next) {
  // A new run may have a different join command or dashboard version.
  if (run && run.run_id !== next.run_id) location.reload();
  run = next;
  shownAt = performance.now();
  const stalled = stalledSecs(run) !== null;
  const phase = stalled ? "training, stalled" : run.phase;
  document.body.dataset.phase = stalled ? "stalled" : run.phase;
  document.title = `${run.window.open ? `${run.joined_ranks} of ${run.window.quorum}, ` : ""}${phase} · flodl`;
  setText(document.querySelector("h1"), phase[0].toUpperCase() + phase.slice(1));
  document.getElementById("run").textContent = `flodl run ${run.run_id}`;
  document.getElementById("join").hidden = !run.window.open;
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
  const age = (performance.now() - shownAt) / 1000;
  if (run) {
    showHeadline(run, age);
    showStats(run, age);
    showPhases(run, age);
  }
  if (lostAt !== null) {
    const over = run && ["done", "failed"].includes(run.phase);
    const since = new Date(lostAt).toLocaleTimeString();
    const ended = `The controller has exited. This is its final state, as of ${since}. For another run, start it and the agents again.`;
    setText(live, over ? ended : `No connection since ${since}. Showing the last known state; reconnecting.`);
  }
}

function onConnection(status) {
  lostAt = status ? null : (lostAt ?? Date.now());
  live.className = status ? "" : "lost";
  if (status) setText(live, status);
  tick();
}

document.querySelector("h1").ariaLive = "polite";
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
